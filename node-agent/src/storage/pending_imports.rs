//! Tracks container images and checkpoints that were recently imported on this node and may not be
//! in the cluster state (Raft log) yet.
//!
//! The node garbage-collects whatever is not assigned to it. A fresh import can't be assigned yet,
//! so it gets a grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// How long an imported container image or checkpoint is protected from garbage collection while it
/// waits to be recorded in the Raft log. Far longer than a scheduler retries that write
/// (`LEADER_RETRY_TIMEOUT`).
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Names of recently imported container images or checkpoints, each with the time until which it is
/// protected from garbage collection. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct PendingImports<K>(Arc<Mutex<BTreeMap<K, Instant>>>);

impl<K: Ord + Clone> PendingImports<K> {
    pub(crate) fn new() -> PendingImports<K> {
        PendingImports(Arc::default())
    }

    /// Protects a newly imported image or checkpoint from garbage collection for
    /// [`IMPORT_TIMEOUT`].
    pub(crate) fn insert(&self, imported: K) {
        self.insert_with_timeout(imported, IMPORT_TIMEOUT);
    }

    /// Protects a newly imported image or checkpoint from garbage collection for `timeout`.
    pub(crate) fn insert_with_timeout(&self, imported: K, timeout: Duration) {
        self.0.lock().insert(imported, Instant::now() + timeout);
    }

    /// Stops protecting the imported images or checkpoints that have reached the Raft log
    /// (`is_known`) or whose grace period has expired.
    pub(crate) fn prune(&self, is_known: impl Fn(&K) -> bool) {
        let mut imported = self.0.lock();
        imported.retain(|key, until| Instant::now() < *until && !is_known(key));
    }

    /// All imported images or checkpoints that may not be in the Raft log yet.
    pub(crate) fn all(&self) -> BTreeSet<K> {
        self.0.lock().keys().cloned().collect()
    }
}
