//! Checkpoints: a task as it was at one moment, kept in a file that a container can be made from again.
//!
//! ```text
//! Taking -> Ready
//!    '----> Failed
//! ```
//!
//! The node that runs the task takes it; afterwards it is kept on several nodes. One may be incremental: its file has
//! only what the file of its base has not. A base is kept as long as another builds on it, also after it was deleted.

use crate::ids::{CheckpointName, Epoch, NodeName, TaskId};
use crate::migration::Terms;
use crate::node::Capabilities;
use crate::selector::Labels;
use crate::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// How many files there may be of one checkpoint: its own and those that it builds on.
pub const CHAIN_MAX: usize = 64;

/// A task as it was at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// Unique in the cluster.
    pub name: CheckpointName,
    /// What it is, and what can be made of it without a cluster's help: travels with the file.
    pub subject: Subject,
    /// Where it stands.
    pub phase: CheckpointPhase,
    /// Why it failed.
    pub failure: Option<String>,
    /// Why it was begun: `user`, `policy`, `import`.
    pub reason: Origin,
    /// The node that takes it, or has first had it.
    pub node: NodeName,
    /// The task's epoch there.
    pub epoch: Epoch,
    /// Whether the task goes on after it. If not it is stopped, and stays so until it is restored.
    pub leave_running: bool,
    /// How its memory is copied beforehand.
    pub terms: Terms,
    /// By when it must have been taken, in Unix milliseconds.
    pub deadline_ms: u64,
    /// When it was asked for, in Unix milliseconds.
    pub created_ms: u64,
    /// The file, once there is one.
    pub file: Option<CheckpointFile>,
    /// What was measured while it was taken.
    pub figures: CheckpointFigures,
    /// What a node must be able to do to restore it; `None`: what the one can that took it.
    pub needs: Option<Box<Capabilities>>,
    /// The nodes that have the file.
    pub holders: BTreeSet<NodeName>,
    /// Nobody wants it any more, but others build on it.
    pub deleted: bool,
}

/// Of what a checkpoint is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The task.
    pub task: TaskId,
    /// The workload's labels.
    pub labels: Labels,
    /// What the workload asked for; its template is what the task runs.
    pub spec: WorkloadSpec,
    /// The template's revision.
    pub revision: u64,
    /// The task's address.
    pub ip: Ipv4Addr,
    /// The image's content, `sha256:<hex>`, if the cluster knew it.
    pub image_digest: Option<String>,
    /// The checkpoint that its file builds on.
    pub base: Option<CheckpointName>,
}

/// Where a checkpoint stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckpointPhase {
    /// A node is at it.
    Taking,
    /// It can be restored.
    Ready,
    /// There is no file.
    Failed,
}

/// Who asked for a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Origin {
    /// A user.
    User,
    /// The workload's policy.
    Policy,
    /// It came as a file.
    Import,
}

/// A checkpoint's file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFile {
    /// `sha256:<hex>` of all of it.
    pub digest: String,
    /// How long it is.
    pub size_bytes: u64,
    /// When the task was frozen for it, in Unix milliseconds: the moment that it shows.
    pub at_ms: u64,
}

/// What was measured while a checkpoint was taken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointFigures {
    /// How much memory the task had.
    pub memory_bytes: u64,
    /// How much content, memory and files, before what the base has was left out and the rest was compressed.
    pub content_bytes: u64,
    /// How long the task was frozen.
    pub freeze_us: u64,
    /// How long it took.
    pub took_us: u64,
}

impl Checkpoint {
    /// Whether a task can be made of it.
    pub fn is_ready(&self) -> bool {
        self.phase == CheckpointPhase::Ready && !self.deleted
    }
}
