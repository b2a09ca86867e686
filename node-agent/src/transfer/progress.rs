//! Progress of running migrations, which the leader shows to users.

use super::Outbox;
use dray_model::ids::MigrationId;
use dray_model::migration::Progress;
use std::collections::BTreeMap;
use tokio::sync::watch;

/// Progress of all migrations to and from this node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Transfers(watch::Sender<BTreeMap<MigrationId, Watched>>);

impl Transfers {
    /// Publishes a migration's progress, replacing the previous value.
    pub(crate) fn show(&self, migration: MigrationId, watched: Watched) {
        self.0.send_modify(|all| drop(all.insert(migration, watched)));
    }

    /// Removes a finished migration.
    pub(crate) fn forget(&self, migration: MigrationId) {
        self.0.send_modify(|all| drop(all.remove(&migration)));
    }

    /// Subscribes to migrations starting, progressing and ending.
    pub(crate) fn watch(&self) -> watch::Receiver<BTreeMap<MigrationId, Watched>> {
        self.0.subscribe()
    }
}

/// The progress of one migration, which can be sampled at any time.
#[derive(Debug, Clone)]
pub(crate) struct Watched {
    /// Progress as of the last pre-copy decision.
    decided: Progress,
    /// The outbox whose counters give the bytes sent since. `None` when this node is fetching memory by
    /// post-copy.
    outbox: Option<Outbox>,
}

impl Watched {
    /// Creates the progress of an outgoing migration.
    pub(crate) fn sending(decided: Progress, outbox: &Outbox) -> Watched {
        Watched { decided, outbox: Some(outbox.clone()) }
    }

    /// Creates the progress of a post-copy fetch on the target.
    pub(crate) fn fetching(remaining_bytes: u64) -> Watched {
        Watched { decided: Progress { remaining_bytes, ..Progress::default() }, outbox: None }
    }

    /// Returns the current progress.
    pub(crate) fn now(&self) -> Progress {
        let Some(outbox) = &self.outbox else { return self.decided };
        let sent = outbox.sent();
        let since = sent.total().saturating_sub(self.decided.sent.total());
        Progress { sent, remaining_bytes: self.decided.remaining_bytes.saturating_sub(since), ..self.decided }
    }
}
