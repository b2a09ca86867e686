//! Reports the progress of an outgoing migration.

use crate::transfer::{LiveProgress, Outbox, Transfers};
use agent_core::converge::PrecopyDecision;
use dray_model::ids::MigrationId;
use dray_model::migration::TransferStatus;
use std::time::Duration;

/// Publishes the progress of one migration in the node's `Transfers`, and removes it from there when dropped.
pub(super) struct ProgressReporter {
    transfers: Transfers,
    /// The migration whose progress is published. `None` when taking a checkpoint, which has no progress
    /// reporting.
    migration: Option<MigrationId>,
    outbox: Outbox,
}

impl ProgressReporter {
    pub(super) fn new(
        transfers: &Transfers,
        migration: Option<MigrationId>,
        outbox: &Outbox,
    ) -> ProgressReporter {
        ProgressReporter { transfers: transfers.clone(), migration, outbox: outbox.clone() }
    }

    /// Publishes a migration's progress, with the dirty rate, bandwidth and freeze time estimated after a
    /// pre-copy round.
    pub(super) fn report_decision(&self, decision: &PrecopyDecision, round: u32, remaining_bytes: u64) {
        let estimate = decision.estimate;
        let decided = TransferStatus {
            round,
            sent: self.outbox.sent(),
            remaining_bytes,
            dirty_bytes_per_s: estimate.dirty_rate,
            bandwidth_bytes_per_s: estimate.bandwidth,
            estimated_freeze_us: micros(estimate.freeze),
            estimated_memory_us: micros(estimate.memory),
            estimated_files_us: micros(estimate.files),
            throttle_percent: (1000 - estimate.throttle_permille.min(1000)) / 10,
        };
        if let Some(migration) = self.migration {
            self.transfers.publish(migration, LiveProgress::sending(decided, &self.outbox));
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        if let Some(migration) = self.migration {
            self.transfers.remove(migration);
        }
    }
}
