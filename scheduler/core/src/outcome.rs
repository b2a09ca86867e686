//! What came of a command: an answer for who asked, and the list of what
//! changed for who watches.

use crate::refusal::Refusal;
use dray_model::VolumeId;
use dray_model::ids::{CheckpointName, MigrationId, NodeName, TaskId, WorkloadName};
use dray_model::spec::WorkloadSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// What applying one command did. The same on every replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The answer. A refusal has changed nothing.
    pub result: Result<Reply, Refusal>,
    /// Which objects were written or removed, each once, in order. An object
    /// that the state no longer has was removed.
    pub changes: Vec<Change>,
    /// Which nodes have to be told something.
    pub concerned: Concerned,
}

/// The nodes whose assignment may be another one after an entry. All others have the same one as before, but for its
/// generation and for who has the images that it names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Concerned {
    /// Every node there is.
    pub everyone: bool,
    /// These.
    pub nodes: BTreeSet<NodeName>,
    /// And those whose files of checkpoints are others now: see [`crate::assignment::Duties`].
    pub duties: bool,
}

impl Concerned {
    /// All nodes.
    pub fn everyone() -> Concerned {
        Concerned { everyone: true, nodes: BTreeSet::new(), duties: true }
    }

    /// Adds whom another entry concerns.
    pub fn merge(&mut self, other: Concerned) {
        self.everyone |= other.everyone;
        self.duties |= other.duties;
        self.nodes.extend(other.nodes);
    }

    /// Whether no node has to be told anything.
    pub fn is_nobody(&self) -> bool {
        *self == Concerned::default()
    }
}

/// An answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// It is done; the state tells the rest.
    Done,
    /// A workload was applied, scaled or deleted.
    Workload {
        /// What that did.
        change: WorkloadChange,
        /// The spec it replaced.
        previous: Option<Box<WorkloadSpec>>,
        /// What the user should know, one sentence each.
        warnings: Vec<String>,
    },
    /// A secret was stored.
    Secret {
        /// Whether the secret is new, or has other values.
        change: WorkloadChange,
        /// What becomes of the workloads that use the secret, one sentence each.
        effects: Vec<String>,
    },
    /// A session began.
    Session {
        /// Its number; reports carry it.
        session: u64,
    },
    /// Tasks are to move.
    Migrations {
        /// The migrations' numbers, in the order of the tasks' names.
        ids: Vec<MigrationId>,
    },
    /// The steps of a plan are done.
    Steps {
        /// How many of them changed something.
        done: u32,
    },
    /// A checkpoint was begun or imported.
    Checkpoint {
        /// Its name.
        name: CheckpointName,
    },
    /// A task goes back to a checkpoint.
    Task {
        /// The task.
        task: TaskId,
    },
}

/// What applying a workload did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum WorkloadChange {
    /// There was none of that name.
    Created,
    /// It differs from what was there.
    Updated,
    /// It is what was there.
    Unchanged,
}

/// A task that can't be moved, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blocked {
    /// The task.
    pub task: TaskId,
    /// Why, for people.
    pub reason: String,
}

/// An object that a command wrote or removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Change {
    /// A workload.
    Workload(WorkloadName),
    /// A task.
    Task(TaskId),
    /// A node.
    Node(NodeName),
    /// A migration.
    Migration(MigrationId),
    /// An image, by reference.
    Image(String),
    /// A checkpoint.
    Checkpoint(CheckpointName),
    /// A volume.
    Volume(VolumeId),
    /// An event, by its position in all events there ever were.
    Event(u64),
}
