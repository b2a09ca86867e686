//! Live migrations: the replicated record of a task's migration between two nodes.
//!
//! ```text
//! Requested -> Reserved -> Prepared -> PreCopy -> Converged -> Frozen -> Restored -> Committed -> Resumed -> (Filled) -> Cleaned
//!     |           |           |           |           |           |          |
//!     +-----------+-----------+-----------+-----------+-----------+----------+-> Aborted
//! ```
//!
//! `Committed` and `Aborted` are mutually exclusive: the first such entry in the Raft log wins, and cannot be
//! reversed. All members of a migration group are committed or aborted by a single entry.

mod params;
mod stats;

pub use params::{FreezeTrigger, MigrationParams, TrackingEngine};
pub use stats::{MigrationStats, MigrationStep, PreCopyRound, TransferBytes, TransferStatus};

use crate::ids::{Epoch, GroupId, MigrationId, NodeName, TaskId};
use serde::{Deserialize, Serialize};

/// One live migration of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub id: MigrationId,
    /// The migration group, whose members are frozen and committed together.
    pub group: Option<GroupId>,
    pub task: TaskId,
    pub source: NodeName,
    pub target: NodeName,
    /// The task's epoch on the source. Its epoch on the target is one higher.
    pub epoch: Epoch,
    pub params: MigrationParams,
    pub phase: MigrationPhase,
    /// Whether pre-copy timed out before converging, and the task is frozen anyway.
    pub forced: bool,
    /// Why the migration was started.
    pub reason: String,
    /// Why the migration was aborted. Any lines after the first are the tail of a log.
    pub failure: Option<String>,
    /// When each phase was entered, on the leader's clock.
    pub history: Vec<PhaseTime>,
    /// Statistics merged from the reports of both sides.
    pub stats: MigrationStats,
    /// When the leader aborts or forces the migration, in Unix milliseconds. `None` while the migration is
    /// queued.
    pub deadline_ms: Option<u64>,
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

    /// Whether the migration is neither committed nor aborted, so the task's owner may still change.
    pub fn is_undecided(&self) -> bool {
        self.phase < MigrationPhase::Committed
    }

    /// Whether the nodes are working on the migration, and memory pages may be in transit.
    pub fn is_in_progress(&self) -> bool {
        let working = MigrationPhase::Requested < self.phase && self.phase < MigrationPhase::Resumed;
        working || self.is_postcopy_pending()
    }

    /// Whether memory may be in transit to the target, so there is progress to report.
    pub fn has_progress(&self) -> bool {
        self.phase.is_transfer() || self.is_postcopy_pending()
    }

    /// Whether the target owns the task while some of its memory may still exist only on the source.
    pub fn is_postcopy_pending(&self) -> bool {
        self.params.is_postcopy() && self.phase.is_between_commit_and_filled()
    }
}

/// The phases of a migration, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum MigrationPhase {
    /// The migration is queued, and capacity is reserved on the target. The task is running.
    Requested,
    /// The target is preparing to receive the task, which is still running.
    Reserved,
    /// The target is ready to receive the task, which is still running.
    Prepared,
    /// The source is copying memory and files in rounds while the task runs.
    PreCopy,
    /// The remaining data fits the downtime budget. The task is still running.
    Converged,
    /// The source has reported that the task is frozen.
    Frozen,
    /// The task is restored on the target, where it stays frozen until the commit.
    Restored,
    /// The target owns the task.
    Committed,
    /// The task is running on the target.
    Resumed,
    /// Post-copy only: the target has all memory, so the source's copy is no longer needed.
    Filled,
    /// The source has removed everything that belonged to the task.
    Cleaned,
    /// The migration was aborted, and the source still owns the task.
    Aborted,
}

impl MigrationPhase {
    /// Whether the transition to phase `to` is legal. Phases that the source reports may be skipped, because
    /// reports can be lost. No phase is entered twice, and no transition goes backward.
    pub fn may_become(self, to: MigrationPhase) -> bool {
        use MigrationPhase::{
            Aborted, Cleaned, Committed, Converged, Filled, Frozen, PreCopy, Prepared, Requested, Reserved,
            Restored, Resumed,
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

    /// Whether the phase is terminal.
    pub fn is_final(self) -> bool {
        matches!(self, MigrationPhase::Cleaned | MigrationPhase::Aborted)
    }

    /// Whether the target owns the task, but may not have all of its memory yet.
    pub fn is_between_commit_and_filled(self) -> bool {
        matches!(self, MigrationPhase::Committed | MigrationPhase::Resumed)
    }

    /// Whether the source may be sending data: from `Prepared` until the commit or abort.
    pub fn is_transfer(self) -> bool {
        MigrationPhase::Prepared <= self && self < MigrationPhase::Committed
    }
}

/// When a migration entered a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhaseTime {
    pub phase: MigrationPhase,
    /// Unix milliseconds.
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
    /// Target: ready to receive the task.
    Prepared,
    /// Source: pre-copy rounds are in progress while the task runs.
    PreCopy,
    /// Source: the remaining data fits the downtime budget, or there is nothing to pre-copy. Reported before
    /// the freeze only if the source has to wait.
    Converged,
    /// Source: the task is frozen and being dumped.
    Frozen,
    /// Target: the task is restored and still frozen. Requests the commit.
    Restored,
    /// Target: the task is running.
    Resumed,
    /// Target: no more memory is needed from the source.
    Filled,
    /// Either side: cleanup is complete, and the node has only what the log assigns to it.
    Cleaned,
    /// Either side: the migration cannot continue. Requests the abort.
    Failed {
        /// The error message. Any lines after the first are the log tail of the component that failed.
        failure: String,
    },
}

#[cfg(test)]
mod tests {
    use super::MigrationPhase::{self, *};

    const ALL: [MigrationPhase; 12] = [
        Requested, Reserved, Prepared, PreCopy, Converged, Frozen, Restored, Committed, Resumed, Filled,
        Cleaned, Aborted,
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
