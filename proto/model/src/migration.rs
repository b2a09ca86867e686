//! Live migrations: the replicated record of a task's migration between two nodes.
//!
//! ```text
//! Requested -> Reserved -> Prepared -> PreCopy -> Converged -> Frozen -> Restored -> Committed
//!     |           |           |           |           |           |          |           |
//!     +-----------+-----------+-----+-----+-----------+-----------+----------+           v
//!                                   v                            Cleaned <- (Filled) <- Resumed
//!                                Aborted
//! ```
//!
//! `Committed` and `Aborted` are mutually exclusive: the first such entry in the Raft log wins, and
//! cannot be reversed. All members of a migration group are committed or aborted by a single entry.

mod params;
mod reason;
mod stats;

pub use params::{DirtyTracking, FreezeTrigger, MigrationParams, predicted_freeze_limit_ms};
pub use reason::MigrationReason;
use serde::{Deserialize, Serialize};
pub use stats::{MigrationStats, MigrationStep, PreCopyRound, TransferBytes, TransferStatus};

use crate::ids::{Epoch, GroupId, MigrationId, NodeName, TaskId};

/// One live migration of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub id: MigrationId,
    /// The migration group, whose members are frozen and committed together.
    pub group: Option<GroupId>,
    pub task: TaskId,
    pub source: NodeName,
    pub target: NodeName,
    /// The task's fencing epoch on the migration's source. Its epoch on the target is one higher.
    pub epoch: Epoch,
    pub params: MigrationParams,
    pub phase: MigrationPhase,
    /// Whether pre-copy timed out before converging, and the task is frozen anyway.
    pub forced: bool,
    /// Why the migration was started.
    pub reason: MigrationReason,
    /// The user whose request started the migration. `None` if the cluster started it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Why the migration was aborted. Any lines after the first are the tail of a log.
    pub failure: Option<String>,
    /// When the migration entered each phase, on the leader's clock.
    pub history: Vec<PhaseTime>,
    /// Statistics merged from the reports of the migration's source and target.
    pub stats: MigrationStats,
    /// When the leader aborts or forces the migration, in Unix milliseconds. `None` while the
    /// migration is queued.
    pub deadline_ms: Option<u64>,
    /// The bytes that had been sent or compared when the deadline was last extended.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub progress_bytes: u64,
}

impl Migration {
    /// Advances the migration to phase `to` if the transition is legal. Returns whether it was.
    pub fn advance(&mut self, to: MigrationPhase, now_ms: u64) -> bool {
        let legal = self.phase.may_become(to);
        if legal {
            self.phase = to;
            self.history.push(PhaseTime { phase: to, at_ms: now_ms });
        }
        legal
    }

    /// Says why the migration was started, and by which user, for people.
    pub fn describe_reason(&self) -> String {
        match &self.by {
            Some(user) => format!("{} ({user})", self.reason),
            None => self.reason.to_string(),
        }
    }

    /// Whether the migration is neither committed nor aborted, so the task's owner may still
    /// change.
    pub fn is_undecided(&self) -> bool {
        self.phase < MigrationPhase::Committed
    }

    /// Whether the migration was aborted, or the task runs on the target with all its memory. The
    /// source node may still have to clean up.
    pub fn is_finished(&self) -> bool {
        self.phase >= MigrationPhase::Resumed && !self.is_postcopy_pending()
    }

    /// Whether the nodes are working on the migration, and memory pages may be in transit.
    pub fn is_in_progress(&self) -> bool {
        let working =
            MigrationPhase::Requested < self.phase && self.phase < MigrationPhase::Resumed;
        working || self.is_postcopy_pending()
    }

    /// Whether the task's memory may be in transit to the migration's target, so there is progress
    /// to report.
    pub fn has_progress(&self) -> bool {
        self.phase.is_transfer() || self.is_postcopy_pending()
    }

    /// Whether post-copy may be unfinished: the migration's target owns the task while some of its
    /// memory may still exist only on the source.
    pub fn is_postcopy_pending(&self) -> bool {
        self.params.is_postcopy() && self.phase.is_between_commit_and_filled()
    }
}

/// The phases of a migration, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MigrationPhase {
    /// The migration is queued, and capacity is reserved on the target. The task is running.
    Requested,
    /// The migration's target node is preparing to receive the task, which is still running.
    Reserved,
    /// The migration's target node is ready to receive the task, which is still running.
    Prepared,
    /// The migration's source node is copying memory and files in rounds while the task runs.
    PreCopy,
    /// Pre-copy has converged: the data left to send fits the migration's downtime budget. The task
    /// is still running.
    Converged,
    /// The migration's source node has reported that the task is frozen.
    Frozen,
    /// The task is restored on the target node, where it stays frozen until the migration is
    /// committed.
    Restored,
    /// The migration is committed in the Raft log, so the target node owns the task.
    Committed,
    /// The task is running on the migration's target node.
    Resumed,
    /// Post-copy only: the migration's target has all of the task's memory, so the source's copy is
    /// no longer needed.
    Filled,
    /// The migration's source node has removed everything that belonged to the task.
    Cleaned,
    /// The migration was aborted, and the source still owns the task.
    Aborted,
}

impl MigrationPhase {
    /// Whether a migration may go from this phase to phase `to`. Phases that the source node
    /// reports may be skipped, because reports can be lost. No phase is entered twice, and no
    /// transition goes backward.
    pub fn may_become(self, to: MigrationPhase) -> bool {
        use MigrationPhase::{
            Aborted, Cleaned, Committed, Converged, Filled, Frozen, PreCopy, Prepared, Requested,
            Reserved, Restored, Resumed,
        };

        match self {
            Requested => matches!(to, Reserved | Aborted),
            Reserved => matches!(to, Prepared | Aborted),
            Prepared => matches!(to, PreCopy | Converged | Frozen | Restored | Aborted),
            PreCopy => matches!(to, Converged | Frozen | Restored | Aborted),
            Converged => matches!(to, Frozen | Restored | Aborted),
            Frozen => matches!(to, Restored | Aborted),
            Restored => matches!(to, Committed | Aborted),
            Committed => matches!(to, Resumed | Filled | Cleaned),
            Resumed => matches!(to, Filled | Cleaned),
            Filled => to == Cleaned,
            Cleaned | Aborted => false,
        }
    }

    /// Whether the migration has ended in this phase (`Cleaned` or `Aborted`).
    pub fn is_final(self) -> bool {
        matches!(self, MigrationPhase::Cleaned | MigrationPhase::Aborted)
    }

    /// Whether the migration's target owns the task, but may not have all of its memory yet.
    pub fn is_between_commit_and_filled(self) -> bool {
        matches!(self, MigrationPhase::Committed | MigrationPhase::Resumed)
    }

    /// Whether the migration's source may be sending data: from `Prepared` until the commit or
    /// abort.
    pub fn is_transfer(self) -> bool {
        MigrationPhase::Prepared <= self && self < MigrationPhase::Committed
    }
}

/// When a migration entered a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseTime {
    pub phase: MigrationPhase,
    /// When the migration entered the phase, in Unix milliseconds.
    pub at_ms: u64,
}

/// One of the two nodes of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Side {
    /// The node that the task migrates from.
    Source,
    /// The node that the task migrates to.
    Target,
}

/// A point in a migration that the source's or the target's agent reports having reached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Milestone {
    /// The migration's target is ready to receive the task.
    Prepared,
    /// The migration's source is running pre-copy rounds while the task runs.
    PreCopy,
    /// Pre-copy has converged: the data that the source node has left to send fits the downtime
    /// budget, or there is nothing to pre-copy. Reported before the freeze only if the source has
    /// to wait before freezing the task.
    Converged,
    /// The migration's source has frozen the task and is dumping it.
    Frozen,
    /// The migration's target has restored the task, which is still frozen. Asks the leader to
    /// commit the migration.
    Restored,
    /// The task is running on the migration's target.
    Resumed,
    /// The migration's target needs no more memory from the source.
    Filled,
    /// The migration's source or target has finished cleaning up, and has only what the Raft log
    /// assigns to it.
    Cleaned,
    /// The migration's source or target cannot continue. Asks the leader to abort the migration.
    Failed {
        /// Why the migration failed. Any lines after the first are the log tail of the component
        /// that failed.
        failure: String,
    },
}

#[cfg(test)]
mod tests {
    use super::MigrationPhase::{self, *};

    const ALL: [MigrationPhase; 12] = [
        Requested, Reserved, Prepared, PreCopy, Converged, Frozen, Restored, Committed, Resumed,
        Filled, Cleaned, Aborted,
    ];

    #[test]
    fn commit_and_abort_are_exclusive() {
        for later in ALL {
            assert!(!Aborted.may_become(later));
            assert!(!(Committed <= later && later.may_become(Aborted)));
            assert_eq!(later.may_become(Aborted), later < Committed);
        }
    }

    #[test]
    fn phases_only_advance() {
        for from in ALL {
            for to in ALL {
                assert!(!from.may_become(to) || to > from, "{from:?} -> {to:?}");
            }
        }
    }

    #[test]
    fn commit_requires_restored() {
        let before: Vec<_> = ALL.into_iter().filter(|from| from.may_become(Committed)).collect();
        assert_eq!(before, [Restored]);
    }

    #[test]
    fn transfer_requires_prepared() {
        for sending in [PreCopy, Converged, Frozen, Restored] {
            assert!(!Requested.may_become(sending) && !Reserved.may_become(sending), "{sending:?}");
        }
    }
}
