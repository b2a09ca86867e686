//! Serializes Raft snapshots in the background, because encoding a large cluster state takes longer
//! than the election timeout.
//!
//! When a snapshot is due, a copy of the state ([`SnapshotDraft`]) goes to another thread. Its
//! bytes come back as an [`EncodedSnapshot`], and the Raft log is then compacted.

use std::sync::Arc;

use prost_raft::Message as _;
use raft::prelude::Snapshot;

use super::setup::snapshot_of;
use crate::codec::{self, EncodeError};
use crate::state::StateTables;

/// A copy of the cluster state as of one Raft log entry, waiting to be serialized into a Raft
/// snapshot. Serialize it on another thread, and pass the result to
/// [`super::RaftReplica::finish_snapshot`].
#[derive(Debug)]
pub struct SnapshotDraft {
    pub(super) tables: StateTables,
    pub(super) term: u64,
}

/// A serialized Raft snapshot, ready to be stored on disk and sent to followers.
#[derive(Debug)]
pub struct EncodedSnapshot {
    pub(super) snapshot: Snapshot,
    /// The encoded Raft snapshot. The caller will later be asked to persist these bytes; they are
    /// exposed so that it can write them to disk ahead of time.
    pub bytes: Arc<Vec<u8>>,
    pub(super) fingerprint: u64,
}

impl SnapshotDraft {
    /// Serializes the Raft snapshot. This is slow for a large cluster state.
    ///
    /// # Errors
    /// Fails if the state can't be written as JSON or compressed, which indicates a bug.
    pub fn finish(self) -> Result<EncodedSnapshot, EncodeError> {
        let snapshot = snapshot_of(&self.tables, self.term)?;
        let fingerprint = codec::fingerprint(self.tables);
        let bytes = snapshot.encode_to_vec().into();
        Ok(EncodedSnapshot { snapshot, bytes, fingerprint })
    }
}
