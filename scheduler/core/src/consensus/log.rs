//! The raft-rs storage: an in-memory mirror of the on-disk Raft log, starting shortly before the
//! latest Raft snapshot. The caller keeps the disk in step by writing each [`super::Persist`]
//! before it acts on any other output of Raft.

use raft::prelude::{Entry, HardState, Snapshot};
use raft::storage::RaftState;
use raft::{GetEntriesContext, Storage, StorageError};

/// Maximum size of the entries that are kept although a snapshot covers them. Half of
/// `LOG_BYTES_MAX`, which bounds their memory likewise.
const KEPT_BYTES_MAX: usize = 8 << 20;

/// An in-memory copy of the persisted Raft log.
#[derive(Debug, Clone)]
pub(super) struct MemoryLog {
    hard_state: HardState,
    snapshot: Snapshot,
    /// Index and term of the Raft log entry just before the first one held in memory.
    base: (u64, u64),
    entries: Vec<Entry>,
}

impl MemoryLog {
    /// Creates an empty Raft log that starts at a Raft snapshot.
    pub(super) fn new(snapshot: Snapshot) -> MemoryLog {
        let at = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        let hard_state = HardState { term: at.1, commit: at.0, ..HardState::default() };
        MemoryLog { hard_state, snapshot, base: at, entries: Vec::new() }
    }

    /// Loads the Raft log entries and hard state persisted before a restart. Entries that the Raft
    /// snapshot covers are skipped.
    pub(super) fn recover(&mut self, entries: Vec<Entry>, hard_state: Option<HardState>) {
        let covered = self.base.0;
        let mut rest = entries.into_iter().skip_while(|entry| entry.index <= covered).peekable();
        if rest.peek().is_some_and(|first| first.index == covered + 1) {
            self.entries = rest.collect();
        }

        if let Some(stored) = hard_state {
            let commit = stored.commit.clamp(covered, self.last());
            self.hard_state = HardState { commit, term: stored.term.max(self.base.1), ..stored };
        }
    }

    /// The entries that follow `index`.
    pub(super) fn after(&self, index: u64) -> impl Iterator<Item = &Entry> {
        self.entries.iter().skip_while(move |entry| entry.index <= index)
    }

    fn first(&self) -> u64 {
        self.base.0 + 1
    }

    pub(super) fn last(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    pub(super) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }

    /// The term of the Raft log entry at `index`, unless it was compacted or doesn't exist yet.
    pub(super) fn term_of(&self, index: u64) -> Option<u64> {
        if index == self.base.0 {
            return Some(self.base.1);
        }
        self.entries.get(self.offset(index)?).map(|entry| entry.term)
    }

    /// Appends Raft log entries, replacing any existing ones from the first one's index onward.
    pub(super) fn append(&mut self, entries: &[Entry]) {
        let Some(first) = entries.first() else { return };
        // Raft never replaces committed entries and never leaves a gap.
        assert!(
            first.index >= self.first() && first.index <= self.last() + 1,
            "appended entries must be contiguous with the log"
        );

        let kept = self.offset(first.index).unwrap_or(0);
        self.entries.truncate(kept);
        self.entries.extend_from_slice(entries);
    }

    pub(super) fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    pub(super) fn set_commit(&mut self, commit: u64) {
        self.hard_state.commit = commit;
    }

    pub(super) fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Replaces the whole Raft log with a Raft snapshot from the leader.
    pub(super) fn restore(&mut self, snapshot: Snapshot) {
        self.base = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        self.hard_state.commit = self.hard_state.commit.max(self.base.0);
        self.entries.clear();
        self.snapshot = snapshot;
    }

    /// Installs a Raft snapshot that this scheduler took, and drops the log entries that it covers
    /// except for the last `keep`, as far as those fit into [`KEPT_BYTES_MAX`].
    pub(super) fn compact(&mut self, snapshot: Snapshot, keep: u64) {
        let covered = snapshot.get_metadata().index;
        let newest_first = self.entries.iter().rev().skip_while(|entry| entry.index > covered);
        let index = covered - keep.min(count_within(newest_first, KEPT_BYTES_MAX) as u64);

        self.snapshot = snapshot;
        if index > self.base.0
            && let Some(term) = self.term_of(index)
            && let Some(offset) = self.offset(index)
        {
            self.entries.drain(..=offset);
            self.base = (index, term);
        }
    }

    /// Converts a Raft log index to a position in the in-memory `entries` vector. It may be out of
    /// bounds.
    fn offset(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.first())?).ok()
    }
}

/// Counts the first entries whose data fits into `bytes_max`.
fn count_within<'a>(entries: impl Iterator<Item = &'a Entry>, bytes_max: usize) -> usize {
    let mut bytes = 0;
    entries
        .take_while(|entry| {
            bytes += entry.data.len();
            bytes <= bytes_max
        })
        .count()
}

impl Storage for MemoryLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(
            self.hard_state.clone(),
            self.snapshot.get_metadata().get_conf_state().clone(),
        ))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let unavailable = raft::Error::Store(StorageError::Unavailable);
        let low = self.offset(low).ok_or(raft::Error::Store(StorageError::Compacted))?;
        let high = self.offset(high).ok_or(raft::Error::Store(StorageError::Compacted))?;
        let wanted = self.entries.get(low..high).ok_or(unavailable)?;

        // Raft asks for the whole rest of the log each time, so only what can fit is copied.
        let max_size = max_size.into();
        let bytes_max = max_size.and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX);
        let mut entries: Vec<_> =
            wanted.iter().take(count_within(wanted.iter(), bytes_max) + 1).cloned().collect();
        raft::util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let missing =
            if index < self.base.0 { StorageError::Compacted } else { StorageError::Unavailable };
        self.term_of(index).ok_or(raft::Error::Store(missing))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.first())
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _to: u64) -> raft::Result<Snapshot> {
        if self.snapshot_index() < request_index {
            return Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        Ok(self.snapshot.clone())
    }
}
