//! Progress of running migrations, which the leader shows to users.

use super::Outbox;
use dray_model::ids::MigrationId;
use dray_model::migration::TransferStatus;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Progress of all migrations to and from this node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transfers(watch::Sender<BTreeMap<MigrationId, LiveProgress>>);

impl Transfers {
    /// Publishes a migration's progress, replacing the previous value.
    pub(crate) fn publish(&self, migration: MigrationId, progress: LiveProgress) {
        self.0.send_modify(|all| drop(all.insert(migration, progress)));
    }

    /// Removes a finished migration.
    pub(crate) fn remove(&self, migration: MigrationId) {
        self.0.send_modify(|all| drop(all.remove(&migration)));
    }

    /// Subscribes to migrations starting, progressing and ending.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<MigrationId, LiveProgress>> {
        self.0.subscribe()
    }
}

/// The progress of one migration, which can be sampled at any time.
#[derive(Debug, Clone)]
pub(crate) struct LiveProgress {
    /// The migration's progress as last computed between pre-copy rounds.
    baseline: TransferStatus,
    /// The migration's send queue, whose counters give the bytes sent since `baseline`. `None` when this node
    /// is a target that fetches memory by post-copy.
    outbox: Option<Outbox>,
}

impl LiveProgress {
    /// Creates the progress record of an outgoing migration.
    pub(crate) fn sending(baseline: TransferStatus, outbox: &Outbox) -> LiveProgress {
        LiveProgress { baseline, outbox: Some(outbox.clone()) }
    }

    /// Creates the progress record of a migration whose target is fetching the remaining memory by post-copy.
    pub(crate) fn fetching(remaining_bytes: u64) -> LiveProgress {
        LiveProgress {
            baseline: TransferStatus { remaining_bytes, ..TransferStatus::default() },
            outbox: None,
        }
    }

    /// Returns the migration's current progress.
    pub(crate) fn current(&self) -> TransferStatus {
        let Some(outbox) = &self.outbox else { return self.baseline };
        let sent = outbox.sent();
        let since = sent.total().saturating_sub(self.baseline.sent.total());
        TransferStatus {
            sent,
            remaining_bytes: self.baseline.remaining_bytes.saturating_sub(since),
            ..self.baseline
        }
    }
}
