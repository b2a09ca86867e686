//! A ring buffer of recent cluster state changes, so that an API watch can resume from a Raft log
//! index.

use std::collections::{BTreeSet, VecDeque};

use dray_scheduler_core::Change;

/// Maximum number of recent cluster state changes retained, so that API watches can resume. Twice
/// the 50,000 tasks of the largest benchmark (docs/measured.md), so that a watch survives a change
/// to all of them.
const RING_CAPACITY: usize = 100_000;

/// A ring buffer of which API objects changed at which Raft log index, oldest first, so that
/// watches can resume.
#[derive(Debug, Default)]
pub struct ChangeRing {
    /// Cluster state changes up to and including this Raft log index are no longer available.
    floor: u64,
    entries: VecDeque<EntryChanges>,
    /// The number of changes in `entries`.
    len: usize,
}

/// What one Raft log entry has changed.
#[derive(Debug)]
struct EntryChanges {
    index: u64,
    /// The cluster's clock after the entry.
    clock_ms: u64,
    changes: Box<[Change]>,
}

/// An API watch tried to resume from a Raft log index whose changes are no longer retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "can't resume the watch: changes before index {floor} have been compacted; list again and \
     watch from the returned index"
)]
pub struct Compacted {
    /// The oldest Raft log index from which an API watch can resume.
    pub floor: u64,
}

impl ChangeRing {
    /// Creates an empty ring buffer for the cluster state changes after Raft log index `floor`.
    pub fn new(floor: u64) -> ChangeRing {
        ChangeRing { floor, ..ChangeRing::default() }
    }

    /// Records the cluster state changes made by the Raft log entry at `index`.
    pub fn push(&mut self, index: u64, clock_ms: u64, changes: impl IntoIterator<Item = Change>) {
        let changes: Box<[Change]> = changes.into_iter().collect();
        if changes.is_empty() {
            return;
        }

        self.len += changes.len();
        self.entries.push_back(EntryChanges { index, clock_ms, changes });

        while self.len > RING_CAPACITY
            && let Some(oldest) = self.entries.pop_front()
        {
            self.len -= oldest.changes.len();
            self.floor = oldest.index;
        }
    }

    /// Returns the API objects that changed after Raft log index `index`, without duplicates.
    ///
    /// # Errors
    /// Fails if changes after `index` have already been evicted.
    pub fn after(&self, index: u64) -> Result<BTreeSet<&Change>, Compacted> {
        if index < self.floor {
            return Err(Compacted { floor: self.floor });
        }

        let later = self.entries.range(self.count_until(index)..);
        Ok(later.flat_map(|entry| &entry.changes).collect())
    }

    /// Returns the time of the last retained change up to `index`, or zero if there is none.
    pub fn clock_ms_at(&self, index: u64) -> u64 {
        let mut earlier = self.entries.range(..self.count_until(index));
        earlier.next_back().map_or(0, |entry| entry.clock_ms)
    }

    fn count_until(&self, index: u64) -> usize {
        self.entries.partition_point(|entry| entry.index <= index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_retained_changes_or_compacted() {
        let mut ring = ChangeRing::new(10);
        ring.push(11, 500, [Change::Event(1), Change::Event(2)]);
        ring.push(12, 700, [Change::Event(2)]);
        assert_eq!(ring.after(9), Err(Compacted { floor: 10 }));
        assert_eq!(ring.after(10).unwrap().len(), 2);
        assert_eq!(ring.after(11).unwrap(), BTreeSet::from([&Change::Event(2)]));
        assert!(ring.after(12).unwrap().is_empty());
        assert_eq!([10, 11, 13].map(|index| ring.clock_ms_at(index)), [0, 500, 700]);
    }

    #[test]
    fn partially_evicted_index_is_compacted() {
        let mut ring = ChangeRing::new(0);
        ring.push(1, 0, [Change::Event(0), Change::Event(1)]);
        ring.push(2, 0, (2..=RING_CAPACITY as u64).map(Change::Event));
        assert_eq!(ring.after(0), Err(Compacted { floor: 1 }));
        assert_eq!(ring.after(1).unwrap().len(), RING_CAPACITY - 1);
    }
}
