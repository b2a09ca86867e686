//! The outcome of a command: the reply for the caller, and the list of changed objects for
//! watchers.

use std::collections::BTreeSet;
use std::fmt;

use dray_model::VolumeId;
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::secret::SecretId;
use serde::{Deserialize, Serialize};

use crate::refusal::Refusal;

/// The result of applying an operation: its reply, or why it was refused.
pub type OpResult = Result<Reply, Refusal>;

/// The result and effects of applying one command. Identical on every scheduler.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The reply to the caller. A refused command has changed nothing.
    pub result: OpResult,
    /// The cluster objects (workloads, tasks, nodes and so on) that the command wrote or removed,
    /// in order and without duplicates. One that is missing from the replicated state was removed.
    pub changes: Vec<Change>,
    /// The nodes whose assignments (what they must run and know) may have changed.
    pub affected: AffectedNodes,
}

/// The nodes whose assignments (what they must run and know) a Raft log entry may have changed. For
/// all other nodes, only the assignment's generation and its lists of nodes to fetch container
/// images from can differ.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AffectedNodes {
    /// Whether every node's assignment may have changed.
    pub all: bool,
    /// The individual nodes whose assignments may have changed.
    pub nodes: BTreeSet<NodeName>,
    /// Whether the checkpoints that nodes must take or keep may have changed; see
    /// [`crate::assignment::CheckpointAssignments`] for the affected nodes.
    pub checkpoints: bool,
}

impl AffectedNodes {
    /// Marks every node's assignment as possibly changed.
    pub fn all() -> AffectedNodes {
        AffectedNodes { all: true, nodes: BTreeSet::new(), checkpoints: true }
    }

    /// Adds the nodes whose assignments another Raft log entry may have changed.
    pub fn merge(&mut self, other: AffectedNodes) {
        self.all |= other.all;
        self.checkpoints |= other.checkpoints;
        self.nodes.extend(other.nodes);
    }

    /// Whether no node's assignment can have changed.
    pub fn is_empty(&self) -> bool {
        *self == AffectedNodes::default()
    }
}

/// The reply to a command that succeeded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// Success, with nothing to return.
    Done,
    /// A workload was applied, scaled or deleted.
    Workload {
        change: WorkloadChange,
        /// Warnings for the user, one sentence each.
        warnings: Vec<String>,
    },
    /// A secret was stored.
    Secret {
        /// Whether the secret was created, updated or unchanged.
        change: WorkloadChange,
        /// The effects on the workloads that use the secret, one sentence each.
        effects: Vec<String>,
    },
    /// A declarative object was stored.
    Object { change: WorkloadChange },
    /// A node agent's session with the leader was started.
    Session {
        /// The session number, which the agent includes in its reports.
        session: u64,
    },
    /// Migrations were requested.
    Migrations {
        /// The migration ids, ordered by task name.
        ids: Vec<MigrationId>,
    },
    /// A batch of operations was applied.
    Batch {
        /// Number of operations in the batch that weren't refused.
        done: u32,
    },
    /// All steps of a transaction were applied.
    Transaction {
        /// The reply to each step, in order.
        replies: Vec<Reply>,
    },
    /// A checkpoint was started or imported.
    Checkpoint { name: CheckpointName },
    /// A task is being restored from a checkpoint.
    Task { task: TaskId },
    /// A hold has ended.
    Resumed {
        /// How the nodes' reports differed from the log.
        differences: Vec<Difference>,
        missing_nodes: BTreeSet<NodeName>,
        etag: u64,
    },
}

/// One way in which the nodes' reports differ from the log.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Difference {
    /// The object's `KIND/NAME`.
    pub object: String,
    /// What the nodes report, and what becomes of the object.
    pub change: String,
}

/// The effect of applying a workload or another object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadChange {
    Created,
    Updated,
    Unchanged,
}

/// A task that can't be migrated, with the reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockedTask {
    pub task: TaskId,
    /// Human-readable reason why the task can't be migrated.
    pub reason: String,
}

/// A cluster object, such as a workload or a node, that a command wrote or removed, or that a
/// precondition refers to. Displayed as `KIND/NAME`. The largest variants are boxed, because a
/// scheduler remembers up to 100,000 changes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Change {
    Workload(WorkloadName),
    Task(TaskId),
    Node(NodeName),
    Migration(MigrationId),
    /// A container image, by reference.
    Image(String),
    Checkpoint(CheckpointName),
    Volume(Box<VolumeId>),
    /// A secret, config or registry.
    Secret(Box<SecretId>),
    /// A declarative object, by `KIND/NAME`.
    Object(String),
    /// A cluster event, by its sequence number.
    Event(u64),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Workload(name) => write!(f, "workload/{name}"),
            Change::Task(id) => write!(f, "task/{id}"),
            Change::Node(name) => write!(f, "node/{name}"),
            Change::Migration(id) => write!(f, "migration/{id}"),
            Change::Image(reference) => write!(f, "image/{reference}"),
            Change::Checkpoint(name) => write!(f, "checkpoint/{name}"),
            Change::Volume(id) => write!(f, "volume/{id}"),
            Change::Secret(id) => write!(f, "{id}"),
            Change::Object(key) => f.write_str(key),
            Change::Event(position) => write!(f, "event/{position}"),
        }
    }
}
