//! Why a migration was started.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{NodeName, TaskId};

/// Why a migration was started. Decisions read the variant; a `detail` is only for people.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MigrationReason {
    /// A user has asked to migrate this task.
    User,
    /// The task's node is being drained.
    Drain { node: NodeName },
    /// The task `waiting` fits on `node` once the migrated task has left it.
    Capacity { waiting: TaskId, node: NodeName },
    /// The task's node is short of CPU or memory.
    Contention { detail: String },
    /// Another node meets the task's placement rules, or meets them better.
    Placement { detail: String },
    /// The balancer is emptying the task's node.
    Consolidation { node: NodeName },
    /// The task's node is failing, overcommitted or short of disk space.
    Eviction { detail: String },
    /// The task's next revision can't start on its node.
    Update { revision: u64 },
    /// A restored cluster has learned of the migration from its nodes.
    Adopted,
}

impl fmt::Display for MigrationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User => f.write_str("user"),
            Self::Drain { node } => write!(f, "drain of {node}"),
            Self::Capacity { waiting, node } => {
                write!(f, "capacity: {waiting} fits on {node} without this task")
            }
            Self::Contention { detail }
            | Self::Placement { detail }
            | Self::Eviction { detail } => f.write_str(detail),
            Self::Consolidation { node } => {
                write!(f, "consolidation: emptying {node} because its tasks fit on the other nodes")
            }
            Self::Update { revision } => write!(f, "updating to revision {revision}"),
            Self::Adopted => f.write_str("adopted from the nodes"),
        }
    }
}
