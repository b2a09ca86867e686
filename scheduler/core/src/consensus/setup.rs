//! Configuration and bootstrap of a Raft voter.

use std::net::SocketAddr;

use dray_model::ClusterId;
use dray_model::address::ClusterCidr;
use raft::ReadOnlyOption;
use raft::prelude::Snapshot;

use super::StartError;
use super::membership::conf_state;
use super::timeouts::mix;
use crate::apply::apply_noop;
use crate::codec::{self, EncodeError};
use crate::membership::Members;
use crate::state::{ClusterIdentity, State, StateTables};
use crate::version::ClusterVersion;

/// The configuration of a Raft replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftConfig {
    /// This voter's Raft id.
    pub id: u64,
    /// The cluster's IP address range. Must be the same on all schedulers.
    pub cidr: ClusterCidr,
    /// Minimum number of ticks without a leader before an election starts.
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Number of applied log entries between Raft snapshots. The interval grows if the cluster has
    /// more tasks than this number.
    pub snapshot_every: u64,
    /// Number of log entries kept from before the latest Raft snapshot, so that slightly lagging
    /// followers can catch up without being sent the snapshot.
    pub entries_kept: u64,
    /// Raft ticks between checks that all schedulers have the same cluster state. A check is
    /// skipped if nothing has changed.
    pub compare_ticks: usize,
    /// A random number that distinguishes this scheduler process from all others, including earlier
    /// runs of the same scheduler.
    pub nonce: u64,
    /// Seed for the election timeouts. Must differ between voters.
    pub seed: u64,
    /// The highest cluster version that this voter supports: [`ClusterVersion::LATEST`], unless an
    /// operator pins a lower one or a test uses a higher one.
    pub max_version: ClusterVersion,
}

/// Refuses a configuration whose IP address range differs from the one in the Raft log.
pub(super) fn check_config(config: &RaftConfig, state: &State) -> Result<(), StartError> {
    match state.identity().cluster() {
        Some(cluster) if state.cidr() != config.cidr => {
            Err(StartError::CidrMismatch { cluster, stored: state.cidr(), configured: config.cidr })
        }
        Some(_) | None => Ok(()),
    }
}

pub(super) fn raft_config(config: &RaftConfig, applied: u64) -> raft::Config {
    raft::Config {
        id: config.id,
        applied,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        pre_vote: true,
        check_quorum: true,
        read_only_option: ReadOnlyOption::Safe,
        max_size_per_msg: super::appends::MESSAGE_BYTES_MAX,
        max_inflight_msgs: 256,
        max_uncommitted_size: 64 << 20,
        // Committed entries are applied in one batch; a larger one would delay the leader's
        // heartbeats.
        max_committed_size_per_ready: 128 << 10,
        ..raft::Config::default()
    }
}

/// The Raft snapshot of an empty data directory, at index 1 and term 1. It lists no voters, so Raft
/// never starts an election.
pub(super) fn empty_snapshot(config: &RaftConfig) -> Result<Snapshot, EncodeError> {
    snapshot_of(initial_state(config).tables(), 1)
}

/// The first Raft snapshot of a new cluster, whose only voter is this scheduler.
pub(super) fn first_snapshot(
    config: &RaftConfig,
    address: SocketAddr,
) -> Result<Snapshot, EncodeError> {
    let mut state = initial_state(config);
    *state.identity_mut() = ClusterIdentity::new(ClusterId(mix(config.nonce)));
    state.set_members(Members::founded_by(config.id, address, config.nonce));
    snapshot_of(state.tables(), 1)
}

fn initial_state(config: &RaftConfig) -> State {
    let mut state = State::new(config.cidr);
    state.set_cluster_version(config.max_version.min(ClusterVersion::LATEST));
    apply_noop(&mut state, 1);
    state
}

pub(super) fn snapshot_of(tables: &StateTables, term: u64) -> Result<Snapshot, EncodeError> {
    let mut snapshot = Snapshot { data: codec::encode_tables(tables)?, ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    metadata.index = tables.applied;
    metadata.term = term;
    metadata.set_conf_state(conf_state(&tables.members));
    Ok(snapshot)
}

/// Decodes persisted Raft data.
pub(super) fn decode<M: prost_raft::Message + Default>(
    what: &'static str,
    bytes: &[u8],
) -> Result<M, StartError> {
    M::decode(bytes).map_err(|cause| StartError::Stored { what, cause })
}
