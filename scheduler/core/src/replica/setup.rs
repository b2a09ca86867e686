//! How a voter begins.

use super::StartError;
use crate::apply::apply_nothing;
use crate::codec::{self, EncodeError};
use crate::level::Level;
use crate::state::{Identity, State, Tables};
use dray_model::ClusterId;
use dray_model::address::ClusterCidr;
use raft::ReadOnlyOption;
use raft::prelude::{ConfState, Snapshot};
use std::collections::BTreeMap;

/// How a replica is set up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This voter.
    pub id: u64,
    /// All voters, in order, as the configuration names them. After the bootstrap the log has them, and they must agree.
    pub voters: Vec<u64>,
    /// The cluster's address range, the same everywhere.
    pub cidr: ClusterCidr,
    /// Ticks without a leader before an election, at least.
    pub election_ticks: usize,
    /// Ticks between a leader's heartbeats.
    pub heartbeat_ticks: usize,
    /// A snapshot is taken each time this many entries were applied; less often if there are more tasks than that.
    pub snapshot_every: u64,
    /// So many entries before a snapshot are kept, for followers that are a
    /// little behind.
    pub entries_kept: u64,
    /// A leader has all replicas compare their states this often, if anything has changed.
    pub compare_ticks: usize,
    /// A random number, different in every process.
    pub nonce: u64,
    /// Chooses the election timeouts; different on every voter.
    pub seed: u64,
    /// The highest level that this voter goes along with: [`Level::LATEST`], unless an operator holds it back or a test goes further.
    pub knows: Level,
}

/// The founding members of a cluster: the nonce of each one's process, by voter id. A scheduler that has lost its data runs in
/// another process, so it can't take part in the same founding again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founding(pub BTreeMap<u64, u64>);

impl Founding {
    /// Follows from the members, so two concurrent bootstraps found the same cluster.
    pub fn cluster(&self) -> ClusterId {
        let numbers = self.0.iter().flat_map(|(id, nonce)| [id, nonce]);
        ClusterId(crate::hash::digest(&numbers.flat_map(|number| number.to_be_bytes()).collect::<Vec<_>>()))
    }
}

/// Refuses a configuration that contradicts the log.
pub(super) fn check_config(config: &Config, state: &State, voters: &ConfState) -> Result<(), StartError> {
    let Some(cluster) = state.identity().cluster() else { return Ok(()) };
    let mut stored = voters.voters.clone();
    stored.sort_unstable();
    if stored != config.voters {
        return Err(StartError::OtherVoters { cluster, stored, configured: config.voters.clone() });
    }
    if state.cidr() != config.cidr {
        return Err(StartError::OtherCidr { cluster, stored: state.cidr(), configured: config.cidr });
    }
    Ok(())
}

pub(super) fn raft_config(config: &Config, applied: u64) -> raft::Config {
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
        // Applied in one go. Longer ones would keep a leader from its heartbeats.
        max_committed_size_per_ready: 128 << 10,
        ..raft::Config::default()
    }
}

/// What every voter starts with: an empty state at index 1 of term 1. Without a cluster there are no voters, so Raft never campaigns.
pub(super) fn first_snapshot(config: &Config, cluster: Option<ClusterId>) -> Result<Snapshot, EncodeError> {
    let mut state = State::new(config.cidr);
    apply_nothing(&mut state, 1);
    *state.identity_mut() = cluster.map(Identity::new).unwrap_or_default();
    let voters = if cluster.is_some() { config.voters.clone() } else { Vec::new() };
    snapshot_of(state.tables(), 1, ConfState::from((voters, Vec::new())))
}

pub(super) fn snapshot_of(tables: &Tables, term: u64, voters: ConfState) -> Result<Snapshot, EncodeError> {
    let mut snapshot = Snapshot { data: codec::encode_tables(tables)?, ..Snapshot::default() };
    let metadata = snapshot.mut_metadata();
    metadata.index = tables.applied;
    metadata.term = term;
    metadata.set_conf_state(voters);
    Ok(snapshot)
}

/// Reads back what was stored of raft's.
pub(super) fn decode<M: prost_raft::Message + Default>(
    what: &'static str,
    bytes: &[u8],
) -> Result<M, StartError> {
    M::decode(bytes).map_err(|cause| StartError::Stored { what, cause })
}
