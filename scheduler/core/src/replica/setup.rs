//! Configuration and bootstrap of a Raft voter.

use super::StartError;
use crate::apply::apply_noop;
use crate::codec::{self, EncodeError};
use crate::state::{ClusterIdentity, State, StateTables};
use crate::version::ClusterVersion;
use dray_model::ClusterId;
use dray_model::address::ClusterCidr;
use raft::ReadOnlyOption;
use raft::prelude::{ConfState, Snapshot};
use std::collections::BTreeMap;

/// The configuration of a Raft replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// This voter's Raft id.
    pub id: u64,
    /// The ids of all configured Raft voters, sorted. After bootstrap they must match the voters in the Raft
    /// log.
    pub voters: Vec<u64>,
    /// The cluster's IP address range. Must be the same on all schedulers.
    pub cidr: ClusterCidr,
    /// Minimum number of ticks without a leader before an election starts.
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// Number of applied log entries between Raft snapshots. The interval grows if the cluster has more tasks
    /// than this number.
    pub snapshot_every: u64,
    /// Number of log entries kept from before the latest Raft snapshot, so that slightly lagging followers
    /// can catch up without being sent the snapshot.
    pub entries_kept: u64,
    /// Raft ticks between checks that all schedulers have the same cluster state. A check is skipped if
    /// nothing has changed.
    pub compare_ticks: usize,
    /// A random number that distinguishes this scheduler process from all others, including earlier runs of
    /// the same scheduler.
    pub nonce: u64,
    /// Seed for the election timeouts. Must differ between voters.
    pub seed: u64,
    /// The highest cluster version that this voter supports: [`ClusterVersion::LATEST`], unless an operator pins a
    /// lower one or a test uses a higher one.
    pub max_version: ClusterVersion,
}

/// The initial Raft voters of a cluster: each one's nonce (a random number per process), by voter id. A
/// scheduler that has lost its data runs as a new process with a new nonce, so it can't repeat the same
/// bootstrap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapMembers(pub BTreeMap<u64, u64>);

impl BootstrapMembers {
    /// The cluster id. It is derived from the members, so concurrent bootstraps create the same cluster.
    pub fn cluster(&self) -> ClusterId {
        let numbers = self.0.iter().flat_map(|(id, nonce)| [id, nonce]);
        ClusterId(crate::hash::digest(&numbers.flat_map(|number| number.to_be_bytes()).collect::<Vec<_>>()))
    }
}

/// Refuses a configuration whose voters or IP address range differ from those in the Raft log.
pub(super) fn check_config(
    config: &ReplicaConfig,
    state: &State,
    voters: &ConfState,
) -> Result<(), StartError> {
    let Some(cluster) = state.identity().cluster() else { return Ok(()) };
    let mut stored = voters.voters.clone();
    stored.sort_unstable();
    if stored != config.voters {
        return Err(StartError::VotersMismatch { cluster, stored, configured: config.voters.clone() });
    }
    if state.cidr() != config.cidr {
        return Err(StartError::CidrMismatch { cluster, stored: state.cidr(), configured: config.cidr });
    }
    Ok(())
}

pub(super) fn raft_config(config: &ReplicaConfig, applied: u64) -> raft::Config {
    raft::Config {
        id: config.id,
        applied,
        election_tick: config.election_ticks,
        heartbeat_tick: config.heartbeat_ticks,
        pre_vote: true,
        check_quorum: true,
        read_only_option: ReadOnlyOption::Safe,
        max_size_per_msg: 1 << 20,
        max_inflight_msgs: 256,
        max_uncommitted_size: 64 << 20,
        // Committed entries are applied in one batch; a larger one would delay the leader's heartbeats.
        max_committed_size_per_ready: 128 << 10,
        ..raft::Config::default()
    }
}

/// The initial Raft snapshot of every voter: an empty cluster state at index 1, term 1. Before bootstrap it
/// lists no voters, so Raft never starts an election.
pub(super) fn first_snapshot(
    config: &ReplicaConfig,
    cluster: Option<ClusterId>,
) -> Result<Snapshot, EncodeError> {
    let mut state = State::new(config.cidr);
    apply_noop(&mut state, 1);
    *state.identity_mut() = cluster.map(ClusterIdentity::new).unwrap_or_default();
    let voters = if cluster.is_some() { config.voters.clone() } else { Vec::new() };
    snapshot_of(state.tables(), 1, ConfState::from((voters, Vec::new())))
}

pub(super) fn snapshot_of(
    tables: &StateTables,
    term: u64,
    voters: ConfState,
) -> Result<Snapshot, EncodeError> {
    let mut snapshot = Snapshot { data: codec::encode_tables(tables)?, ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    metadata.index = tables.applied;
    metadata.term = term;
    metadata.set_conf_state(voters);
    Ok(snapshot)
}

/// Decodes persisted Raft data.
pub(super) fn decode<M: prost_raft::Message + Default>(
    what: &'static str,
    bytes: &[u8],
) -> Result<M, StartError> {
    M::decode(bytes).map_err(|cause| StartError::Stored { what, cause })
}
