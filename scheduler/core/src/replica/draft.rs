//! Serializes snapshots in the background, because encoding a large state takes longer than the election
//! timeout.
//!
//! ```text
//! snapshot is due --Draft: a copy of the state--> another thread --Finished: its bytes--> the log is
//! compacted
//! ```

use super::setup::snapshot_of;
use crate::codec::{self, EncodeError};
use crate::state::StateTables;
use prost_raft::Message as _;
use raft::prelude::{ConfState, Snapshot};
use std::sync::Arc;

/// A copy of the state as of one log entry, waiting to be serialized. Serialize it on another thread, and
/// pass the result to [`super::Replica::finish_snapshot`].
#[derive(Debug)]
pub struct SnapshotDraft {
    pub(super) tables: StateTables,
    pub(super) term: u64,
    pub(super) voters: ConfState,
}

/// A serialized snapshot, ready to be stored and sent.
#[derive(Debug)]
pub struct EncodedSnapshot {
    pub(super) snapshot: Snapshot,
    /// The bytes that the host will be asked to persist, exposed so that it can write them ahead of time.
    pub bytes: Arc<Vec<u8>>,
    pub(super) fingerprint: u64,
}

impl SnapshotDraft {
    /// Serializes the snapshot. This is slow for a large state.
    pub fn finish(self) -> Result<EncodedSnapshot, EncodeError> {
        let snapshot = snapshot_of(&self.tables, self.term, self.voters)?;
        let fingerprint = codec::fingerprint_of(self.tables)?;
        let bytes = snapshot.encode_to_vec().into();
        Ok(EncodedSnapshot { snapshot, bytes, fingerprint })
    }
}
