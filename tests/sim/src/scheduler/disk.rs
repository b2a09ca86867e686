//! A scheduler's simulated disk. Synced data survives any crash.

use std::collections::BTreeMap;
use std::sync::Arc;

use dray_scheduler_core::consensus::{Persist, Recovered};

/// The contents of a scheduler's data directory.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    snapshot: Option<Arc<Vec<u8>>>,
    entries: BTreeMap<u64, Vec<u8>>,
    hard_state: Option<Vec<u8>>,
    /// Whether the data is quarantined, so that no process may start from it.
    pub(super) is_quarantined: bool,
}

impl Disk {
    /// Writes and syncs atomically: a crash leaves all of the write or none of it.
    pub(super) fn persist(&mut self, persist: &Persist) {
        if persist.snapshot.is_some() {
            self.snapshot.clone_from(&persist.snapshot);
            self.entries.clear();
        }

        if let Some(first) = persist.entries.first() {
            self.entries.split_off(&first.index);
        }

        self.entries.extend(persist.entries.iter().map(|entry| (entry.index, entry.bytes.clone())));
        if persist.hard_state.is_some() {
            self.hard_state.clone_from(&persist.hard_state);
        }
    }

    /// Returns the Raft state that a starting process recovers from the disk.
    pub(super) fn recovered(&self) -> Recovered {
        Recovered {
            snapshot: self.snapshot.as_deref().cloned(),
            entries: self.entries.values().cloned().collect(),
            hard_state: self.hard_state.clone(),
        }
    }
}
