//! What a user has imported on this node, as long as the cluster's log may not have heard of it.
//!
//! The node drops what isn't assigned to it. What was just imported can't be assigned yet, so it is spared for a
//! while.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long the log may take to hear of an import.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Names of what was imported, and until when each is spared. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Expected<K>(Arc<Mutex<BTreeMap<K, Instant>>>);

impl<K: Ord + Clone> Expected<K> {
    /// An empty list.
    pub(crate) fn new() -> Expected<K> {
        Expected(Arc::default())
    }

    /// Adds something that was just imported.
    pub(crate) fn expect(&self, imported: K) {
        self.expect_within(imported, IMPORT_TIMEOUT);
    }

    /// Adds something of which the log may take so long to hear.
    pub(crate) fn expect_within(&self, imported: K, timeout: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(imported, Instant::now() + timeout);
    }

    /// Removes what the log has heard of, and what it would have heard of by now.
    pub(crate) fn heard_of(&self, is_known: impl Fn(&K) -> bool) {
        let mut imported = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        imported.retain(|key, until| Instant::now() < *until && !is_known(key));
    }

    /// Everything that the log may not have heard of yet.
    pub(crate) fn all(&self) -> BTreeSet<K> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).keys().cloned().collect()
    }
}
