//! Reports the progress of an outgoing migration.

use dray_agent_core::converge::PrecopyDecision;
use dray_model::ids::MigrationId;
use dray_model::migration::TransferStatus;

use crate::transfer::clock::micros;
use crate::transfer::{LiveProgress, Outbox, Transfers};

/// Publishes the progress of one migration in the node's `Transfers`, and removes it from there
/// when dropped.
pub(super) struct ProgressReporter {
    pub(super) transfers: Transfers,
    pub(super) migration: MigrationId,
    pub(super) outbox: Outbox,
}

impl ProgressReporter {
    pub(super) fn report_start(&self, round: u32) {
        self.transfers.publish(
            self.migration,
            LiveProgress::sending(
                TransferStatus { round, ..TransferStatus::default() },
                &self.outbox,
            ),
        );
    }

    /// Publishes a migration's progress, with the dirty rate, bandwidth and freeze time that
    /// `decision` estimates. `round` is the number of the next pre-copy round, counted from 1.
    /// `waiting_for` is what postpones the freeze, or empty.
    pub(super) fn report_decision(
        &self,
        decision: &PrecopyDecision,
        round: u32,
        remaining_bytes: u64,
        waiting_for: String,
    ) {
        let estimate = decision.estimate;
        let status = TransferStatus {
            round,
            remaining_bytes,
            dirty_bytes_per_s: estimate.dirty_rate,
            // Until a round has been sent, the estimated bandwidth is only an assumption, so report
            // it as unknown.
            bandwidth_bytes_per_s: if round > 1 { estimate.bandwidth } else { 0 },
            estimated_freeze_us: micros(estimate.freeze),
            estimated_memory_us: micros(estimate.memory),
            estimated_files_us: micros(estimate.files),
            // Convert the share of CPU time that the task keeps, in permille, to the share that it
            // loses, in percent.
            throttle_percent: (1000 - estimate.throttle_permille.min(1000)) / 10,
            waiting_for,
            ..TransferStatus::default()
        };

        self.transfers.publish(self.migration, LiveProgress::sending(status, &self.outbox));
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        self.transfers.remove(self.migration);
    }
}
