//! Checkpoints: a task's state at one point in time, stored in a file from which the task can be
//! restored.
//!
//! ```text
//! Taking -> Ready
//!    '----> Failed
//! ```
//!
//! The node that runs the task takes the checkpoint, which is then stored on several nodes. An
//! incremental checkpoint contains only the data that its base lacks. A base is retained, even
//! after deletion, as long as another checkpoint depends on it.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::{CheckpointName, Epoch, NodeName, TaskId};
use crate::migration::MigrationParams;
use crate::node::Capabilities;
use crate::selector::Labels;
use crate::spec::WorkloadSpec;

/// Maximum length of a chain of incremental checkpoints, including the full checkpoint at its root.
/// A judgment: a longer chain needs fewer full checkpoints, but a restore needs each of its files.
pub const CHAIN_MAX: usize = 64;

/// A task's state at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The checkpoint's name, unique in the cluster.
    pub name: CheckpointName,
    /// Describes the checkpointed task. Also stored in the file, so that the file can be restored
    /// without this cluster.
    pub subject: CheckpointSubject,
    pub phase: CheckpointPhase,
    /// Why taking the checkpoint failed.
    pub failure: Option<String>,
    /// What triggered the checkpoint.
    pub reason: CheckpointOrigin,
    /// The node that takes the checkpoint, or that first stored it.
    pub node: NodeName,
    /// The task's fencing epoch on the node that takes the checkpoint.
    pub epoch: Epoch,
    /// Whether the task keeps running after the checkpoint. If false, it stays stopped until it is
    /// restored.
    pub leave_running: bool,
    /// Parameters for the pre-copy of the task's memory.
    pub params: MigrationParams,
    /// Deadline for taking the checkpoint, in Unix milliseconds.
    pub deadline_ms: u64,
    /// When the checkpoint was requested, in Unix milliseconds.
    pub created_ms: u64,
    /// The checkpoint file, once it is complete.
    pub file: Option<CheckpointFile>,
    pub stats: CheckpointStats,
    /// The capabilities (such as CPU features) that a node needs to restore the checkpoint. `None`
    /// means those of the node that took it.
    pub needs: Option<Box<Capabilities>>,
    /// The nodes that store the checkpoint file.
    pub holders: BTreeSet<NodeName>,
    /// The checkpoint was deleted, but is retained because incremental checkpoints depend on it.
    pub deleted: bool,
}

/// Describes the task that a checkpoint was taken of.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSubject {
    pub task: TaskId,
    /// The workload's labels.
    pub labels: Labels,
    /// The workload's spec, with the template that the task was running.
    pub spec: WorkloadSpec,
    /// The workload revision that the checkpointed task was running.
    pub revision: u64,
    pub ip: Ipv4Addr,
    /// The container image's digest, `sha256:<hex>`, if the cluster knew it.
    pub image_digest: Option<String>,
    /// The earlier checkpoint that this one builds on, if this one is incremental.
    pub base: Option<CheckpointName>,
    /// Identifies the key that encrypts the checkpoint's file on the nodes. `None` if the file is
    /// plain text, because the cluster was at version 1 when it was written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<CheckpointKeyId>,
}

/// What the schedulers derive a checkpoint's key from, besides its name. It isn't secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointKeyId {
    /// The number of the cluster key. A rotation keeps the earlier ones.
    pub key_number: u32,
    /// When the key was chosen, in Unix milliseconds, so that a name that is used again gets
    /// another key.
    pub chosen_ms: u64,
}

/// The lifecycle phase of a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckpointPhase {
    /// A node is taking the checkpoint.
    Taking,
    /// The checkpoint can be restored.
    Ready,
    /// Taking the checkpoint failed, so there is no file.
    Failed,
}

/// What triggered a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckpointOrigin {
    /// A user requested the checkpoint.
    User,
    /// The workload's periodic checkpoint policy triggered it.
    Policy,
    /// The checkpoint was imported from a file.
    Import,
}

/// Metadata of a checkpoint file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFile {
    /// `sha256:<hex>` of the whole checkpoint file.
    pub digest: String,
    pub size_bytes: u64,
    /// When the task was frozen for the checkpoint, in Unix milliseconds.
    pub at_ms: u64,
}

/// Statistics collected while a checkpoint was taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointStats {
    /// Size of the task's memory.
    pub memory_bytes: u64,
    /// Size of the task's memory and files before compression, and before deduplication against the
    /// checkpoint that this one builds on.
    pub content_bytes: u64,
    /// How long the task was frozen.
    pub freeze_us: u64,
    /// Total time to take the checkpoint.
    pub took_us: u64,
    /// Whether the task had file locks or open databases, which depend on device numbers.
    pub had_locks: bool,
}

impl Checkpoint {
    /// Whether a drain has asked for the checkpoint, to restore its task on another node.
    pub fn is_by_drain(&self) -> bool {
        self.reason == CheckpointOrigin::Policy && !self.leave_running
    }

    /// Whether the checkpoint can be restored.
    pub fn is_ready(&self) -> bool {
        self.phase == CheckpointPhase::Ready && !self.deleted
    }
}
