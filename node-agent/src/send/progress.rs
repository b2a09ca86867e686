//! Reports the progress of an outgoing migration.

use crate::transfer::{Outbox, Transfers, Watched};
use agent_core::converge::Decision;
use dray_model::ids::MigrationId;
use dray_model::migration::Progress;
use std::time::Duration;

/// Publishes the progress of one migration, and removes the entry when dropped.
pub(super) struct Reporter {
    transfers: Transfers,
    /// `None` when taking a checkpoint, which has no progress reporting.
    migration: Option<MigrationId>,
    outbox: Outbox,
}

impl Reporter {
    pub(super) fn new(transfers: &Transfers, migration: Option<MigrationId>, outbox: &Outbox) -> Reporter {
        Reporter { transfers: transfers.clone(), migration, outbox: outbox.clone() }
    }

    /// Publishes the progress and the estimates behind a pre-copy decision.
    pub(super) fn decided(&self, decision: &Decision, round: u32, remaining_bytes: u64) {
        let estimate = decision.estimate;
        let decided = Progress {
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
            self.transfers.show(migration, Watched::sending(decided, &self.outbox));
        }
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Drop for Reporter {
    fn drop(&mut self) {
        if let Some(migration) = self.migration {
            self.transfers.forget(migration);
        }
    }
}
