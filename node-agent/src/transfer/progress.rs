//! Progress of running migrations, which the leader shows to users.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use dray_agent_core::rate::rate;
use dray_model::ids::MigrationId;
use dray_model::migration::TransferStatus;
use tokio::sync::watch;

use super::Outbox;

/// After this long, a round says more about the rate than those before it. With less, the rate that
/// the user sees would jump around.
const RATE_WINDOW_MIN: Duration = Duration::from_secs(2);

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
    /// `None` when this node is a target that fetches memory by post-copy.
    round: Option<RoundStart>,
}

#[derive(Debug, Clone)]
struct RoundStart {
    outbox: Outbox,
    content_bytes: u64,
    at: Instant,
}

impl LiveProgress {
    /// Creates the progress record of an outgoing migration.
    pub(crate) fn sending(baseline: TransferStatus, outbox: &Outbox) -> LiveProgress {
        let round = RoundStart {
            outbox: outbox.clone(),
            content_bytes: outbox.content(),
            at: Instant::now(),
        };
        LiveProgress { baseline, round: Some(round) }
    }

    /// Creates the progress record of a migration whose target is fetching the remaining memory by
    /// post-copy.
    pub(crate) fn fetching(remaining_bytes: u64) -> LiveProgress {
        LiveProgress {
            baseline: TransferStatus { remaining_bytes, ..TransferStatus::default() },
            round: None,
        }
    }

    /// Returns the migration's current progress.
    pub(crate) fn current(&self) -> TransferStatus {
        let Some(RoundStart { outbox, content_bytes, at }) = &self.round else {
            return self.baseline.clone();
        };

        let since = outbox.content() - content_bytes;
        let bandwidth_bytes_per_s = if at.elapsed() > RATE_WINDOW_MIN {
            rate(since, at.elapsed())
        } else {
            self.baseline.bandwidth_bytes_per_s
        };

        TransferStatus {
            sent: outbox.sent(),
            compared_bytes: outbox.compared_bytes(),
            bandwidth_bytes_per_s,
            remaining_bytes: self.baseline.remaining_bytes.saturating_sub(since),
            ..self.baseline.clone()
        }
    }
}
