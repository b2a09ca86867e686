//! Continues a cluster with this scheduler as its only member, from a backup or from its own log.
//!
//! Either may lack entries that nodes have acted on, so the cluster starts on hold; see
//! [`crate::admission`].

use std::net::SocketAddr;

use prost_raft::Message as _;
use raft::prelude::Snapshot;

use super::setup::{check_config, decode, snapshot_of};
use super::timeouts::mix;
use super::{RaftConfig, RaftReplica, StartError, check_version, command_of, leadership_of};
use crate::apply::apply;
use crate::codec;
use crate::state::State;

/// How far the log index skips ahead. Indexes serve as etags, watch positions and directory names,
/// so those of the lost entries must not come again. Far more entries than are expected between a
/// backup and its restore.
const INDEX_GAP: u64 = 1_000_000_000;
/// How far the term skips ahead, so that a leader that was added after the backup is outdated too.
/// Far more elections than are expected since a backup.
const TERM_GAP: u64 = 1_000_000;

/// The contents of a backup.
#[derive(Debug)]
pub struct Backup {
    pub state: State,
    term: u64,
}

impl Backup {
    /// Decodes the bytes of an [`super::EncodedSnapshot`].
    ///
    /// # Errors
    /// The bytes are from an incompatible release, or the state doesn't fit `config`.
    pub fn decode(bytes: &[u8], config: &RaftConfig) -> Result<Backup, StartError> {
        let snapshot: Snapshot = decode("snapshot", bytes)?;
        let state = codec::decode_state(&snapshot.data)?;
        check_version(config, state.cluster_version())?;
        check_config(config, &state)?;
        Ok(Backup { state, term: snapshot.get_metadata().term })
    }
}

impl RaftReplica {
    /// Makes an empty replica, at `address`, the only voter of the cluster in `backup`. The next
    /// [`super::Effects`] persist it.
    ///
    /// # Errors
    /// The replica isn't empty. Nothing is changed.
    pub fn restore_backup(
        &mut self,
        backup: Backup,
        address: SocketAddr,
        now_ms: u64,
    ) -> Result<(), StartError> {
        self.check_empty()?;
        self.continue_alone(backup, address, now_ms)
    }

    /// Makes this replica, at `address`, the only voter of its cluster. The next [`super::Effects`]
    /// persist it.
    ///
    /// # Errors
    /// The replica is empty, or knows a leader. Nothing is changed.
    pub fn recover(&mut self, address: SocketAddr, now_ms: u64) -> Result<(), StartError> {
        self.cluster().ok_or(StartError::Empty)?;
        if self.leader().is_some() {
            return Err(StartError::HasLeader);
        }

        // The last entries may have been committed, and acknowledged, without this replica hearing
        // of it.
        let mut state = self.state.clone();
        for entry in self.raw.store().after(state.applied()).filter(|entry| !entry.data.is_empty())
        {
            state.identity_mut().record(leadership_of(entry), entry.index);
            apply(&mut state, entry.index, &command_of(entry)?);
        }

        self.continue_alone(Backup { state, term: self.term() }, address, now_ms)
    }

    fn continue_alone(
        &mut self,
        backup: Backup,
        address: SocketAddr,
        now_ms: u64,
    ) -> Result<(), StartError> {
        let Backup { mut state, term } = backup;
        let index = state.applied() + INDEX_GAP;
        state.begin(index, now_ms);
        state.set_members(state.members().replaced_by(self.id(), address, self.config.nonce));
        state.identity_mut().record(mix(self.config.nonce), index);
        state.identity_mut().restart_hold(now_ms);
        self.restart_from(snapshot_of(state.tables(), term + TERM_GAP)?.encode_to_vec())?;
        Ok(self.raw.campaign()?)
    }
}
