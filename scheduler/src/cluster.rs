//! Reads and writes the replicated cluster state from any scheduler. Operations that need the Raft leader are
//! forwarded to it, and retried where that is safe.
//!
//! A write rejected by a non-leader was never proposed, so it is always retried. A write with an unknown
//! outcome is retried only if it has a request ID, which deduplicates it.

use crate::raft::host::{AppliedCommand, RaftHandle, RaftRequestError};
use crate::vault::Vault;
use dray_model::NodeName;
use dray_proto::status::{details, leader_hint};
use dray_proto::v1::raft_client::RaftClient;
use dray_proto::v1::{ProposeRequest, RaftStatusRequest, ReadIndexRequest, SchedulerStatus};
use futures::future::join_all;
use parking_lot::Mutex;
use scheduler_core::codec::{DecodeError, EncodeError, decode_result, encode_command};
use scheduler_core::liveness::HeartbeatTiming;
use scheduler_core::load::Metrics;
use scheduler_core::{ClusterVersion, Command, Op, Refusal, Reply, State};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

/// How long a read or write of the cluster state is retried while no Raft leader serves it.
const LEADER_RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout for a single request to the Raft leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for fetching another scheduler's status.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay between attempts to reach the Raft leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long a node whose agent this scheduler rejected stays listed in the scheduler's status. A running
/// agent retries much sooner, which renews the entry.
const REJECTED_NODE_TTL: Duration = Duration::from_secs(20);

/// A scheduler in the Raft group, either this one or a peer.
#[derive(Debug, Clone)]
pub struct Voter {
    /// The scheduler's gRPC address.
    pub address: SocketAddr,
    /// The gRPC channel to the scheduler, or `None` for the local scheduler.
    pub channel: Option<Channel>,
}

/// Fetches another scheduler's status. Returns `None` on error or timeout.
pub async fn fetch_status(channel: &Channel) -> Option<SchedulerStatus> {
    let mut client = RaftClient::new(channel.clone());
    let answer = timeout(STATUS_TIMEOUT, client.raft_status(RaftStatusRequest {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// A scheduler's handle for reading and writing the replicated cluster state.
#[derive(Debug, Clone)]
pub struct Cluster {
    handle: RaftHandle,
    voters: Arc<BTreeMap<u64, Voter>>,
    id: u64,
    /// The highest cluster version that this scheduler supports.
    max_version: ClusterVersion,
    timing: HeartbeatTiming,
    vault: Vault,
    /// Counter for request IDs. Seeded with the start time, so that IDs stay unique across restarts.
    serial: Arc<AtomicU64>,
    /// When and why this scheduler last rejected each node's agent.
    refused: Arc<Mutex<BTreeMap<NodeName, (Instant, String)>>>,
    /// Resource usage reported by the nodes. Empty unless this scheduler is the leader.
    metrics: Arc<Mutex<Metrics>>,
}

/// The result of a write to the cluster state that was committed through Raft and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppliedWrite {
    /// The Raft state machine's reply to the write.
    pub reply: Reply,
    /// The write's index in the Raft log. This scheduler has applied the entry.
    pub index: u64,
}

/// The reason why a write to the cluster state was not applied, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The Raft state machine rejected the command.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The write requires the Raft leader, which this scheduler isn't. Holds the leader's address, if known.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// There is no Raft leader, or the leader is unreachable.
    #[error(
        "no leader is elected, so nothing was changed; retry when a quorum of the \
        schedulers is available"
    )]
    NoLeader,
    /// This scheduler has not been bootstrapped.
    #[error("{}", ReadError::Uninitialized)]
    Uninitialized,
    /// The Raft leader was lost before it responded, so the write may or may not have been applied.
    #[error(
        "the leader was lost before it responded, so the change may or may not have been applied; retry with \
        the same request_id, which applies it at most once"
    )]
    Unknown,
    /// The write needs a newer cluster version than some schedulers or agents support.
    #[error(
        "this operation requires cluster version {needs}, but the cluster is at version {level}: {}; upgrade all schedulers and \
        agents and retry (`clusterctl cluster status` shows their versions)",
        if behind.is_empty() { "a node agent is too old" } else { behind }
    )]
    ClusterVersionTooOld {
        /// The cluster version that the write requires.
        needs: ClusterVersion,
        /// The current cluster version.
        level: ClusterVersion,
        /// A description of the schedulers that keep the cluster version from being raised, because they are
        /// too old or unreachable.
        behind: String,
    },
    /// The Raft leader has too many pending proposals.
    #[error("the leader is overloaded; retry later")]
    Overloaded,
    /// A command or result failed to encode or decode, due to a bug or mismatched scheduler versions.
    #[error("malformed message between schedulers: {0}")]
    Malformed(String),
}

/// The reason why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read requires the Raft leader, which this scheduler isn't. Holds the leader's address, if known.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// No Raft leader confirmed the linearizable read (ReadIndex) in time.
    #[error("no leader is elected; retry when a quorum of the schedulers is available")]
    NoLeader,
    /// This scheduler has not been bootstrapped.
    #[error(
        "this scheduler's data directory is empty. For a new cluster, start all schedulers and run `clusterctl cluster \
         bootstrap`; if the scheduler had data before, see docs/recovery.md"
    )]
    Uninitialized,
}

/// The failure of a single attempt to propose a command to Raft.
enum AttemptError {
    /// The command was never proposed to Raft, so a retry is safe.
    NotServed,
    /// The command may have been proposed to Raft, so a retry could apply it twice unless it has a request
    /// ID.
    Unknown,
    /// Proposing the command failed in a way that a retry can't fix.
    Final(ProposeError),
}

impl From<EncodeError> for ProposeError {
    fn from(error: EncodeError) -> Self {
        ProposeError::Malformed(error.to_string())
    }
}

impl From<DecodeError> for AttemptError {
    fn from(error: DecodeError) -> Self {
        AttemptError::Final(ProposeError::Malformed(error.to_string()))
    }
}

impl From<RaftRequestError> for AttemptError {
    fn from(error: RaftRequestError) -> Self {
        match error {
            RaftRequestError::NotLeader => AttemptError::NotServed,
            RaftRequestError::Unknown => AttemptError::Unknown,
            RaftRequestError::Overloaded => AttemptError::Final(ProposeError::Overloaded),
            RaftRequestError::ClusterVersionTooOld { needs, level } => {
                AttemptError::Final(ProposeError::ClusterVersionTooOld {
                    needs,
                    level,
                    behind: String::new(),
                })
            }
            RaftRequestError::Malformed(what) => AttemptError::Final(ProposeError::Malformed(what)),
        }
    }
}

impl Cluster {
    /// Creates the cluster handle for scheduler `id`, one of `voters`.
    pub fn new(
        id: u64,
        handle: RaftHandle,
        voters: BTreeMap<u64, Voter>,
        max_version: ClusterVersion,
        timing: HeartbeatTiming,
    ) -> Cluster {
        let serial = dray_linux::clock::unix_us();
        Cluster {
            handle,
            voters: Arc::new(voters),
            id,
            max_version,
            timing,
            vault: Vault::default(),
            serial: Arc::new(AtomicU64::new(serial)),
            refused: Arc::default(),
            metrics: Arc::default(),
        }
    }

    /// Sets the vault that encrypts and decrypts secrets.
    #[must_use]
    pub fn with_vault(self, vault: Vault) -> Cluster {
        Cluster { vault, ..self }
    }

    /// Returns the vault that encrypts and decrypts secrets.
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    /// Returns the handle to this scheduler's Raft replica.
    pub fn handle(&self) -> &RaftHandle {
        &self.handle
    }

    /// Calls `read` with the cluster state, the resource usage metrics that this scheduler has collected, and
    /// the leader's clock in milliseconds.
    pub fn with_metrics<T>(&self, read: impl FnOnce(&State, &mut Metrics, u64) -> T) -> T {
        self.handle.view(|state| read(state, &mut self.metrics.lock(), self.handle.now_ms(state)))
    }

    /// Returns this scheduler's Raft ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns all schedulers by Raft ID, including this one.
    pub fn voters(&self) -> &BTreeMap<u64, Voter> {
        &self.voters
    }

    /// Returns the address of the last known Raft leader.
    pub fn leader_address(&self) -> Option<String> {
        let leader = self.handle.status().leader?;
        self.voters.get(&leader).map(|voter| voter.address.to_string())
    }

    /// Returns this scheduler's status.
    pub fn local_status(&self) -> SchedulerStatus {
        let raft_status = self.handle.status();
        let address = self.voters.get(&self.id).map(|voter| voter.address.to_string());
        let config = self.handle.config();
        SchedulerStatus {
            id: self.id,
            address: address.unwrap_or_default(),
            leader: raft_status.leader == Some(self.id),
            reachable: true,
            term: raft_status.term,
            applied: self.handle.view(State::applied),
            version: env!("CARGO_PKG_VERSION").into(),
            cluster_version: self.max_version.number(),
            lease_ms: self.timing.lease_ms,
            loss_ms: self.timing.loss_ms,
            secrets_key_id: self.vault.key_id(),
            cluster_id: self.handle.cluster_id().map(|id| id.to_string()).unwrap_or_default(),
            bootstrap_nonce: config.nonce,
            voters: config.voters,
            cluster_cidr: config.cidr.to_string(),
            refused_nodes: self.refused_nodes(),
        }
    }

    /// Records why a node's agent was rejected, for `cluster status`. `None` clears the record.
    pub fn record_rejection(&self, node: &NodeName, reason: Option<String>) {
        let mut refused = self.refused.lock();
        match reason {
            Some(reason) => refused.insert(node.clone(), (Instant::now(), reason)),
            None => refused.remove(node),
        };
    }

    fn refused_nodes(&self) -> BTreeMap<String, String> {
        let mut refused = self.refused.lock();
        refused.retain(|_, (at, _)| at.elapsed() < REJECTED_NODE_TTL);
        refused.iter().map(|(node, (_, reason))| (node.to_string(), reason.clone())).collect()
    }

    /// Fetches the status of all schedulers. Those that don't respond are marked unreachable.
    pub async fn statuses(&self) -> Vec<SchedulerStatus> {
        join_all(self.voters.iter().map(|(id, voter)| self.status_of(*id, voter))).await
    }

    async fn status_of(&self, id: u64, voter: &Voter) -> SchedulerStatus {
        let Some(channel) = &voter.channel else { return self.local_status() };
        let unreachable =
            || SchedulerStatus { id, address: voter.address.to_string(), ..SchedulerStatus::default() };
        fetch_status(channel).await.unwrap_or_else(unreachable)
    }

    /// Rejects an operation that needs a newer cluster version, naming the schedulers that block the upgrade.
    async fn check_cluster_version(&self, op: &Op) -> Result<(), ProposeError> {
        let (needs, level) = (op.min_version(), self.handle.view(State::cluster_version));
        if needs <= level {
            return Ok(());
        }
        let behind = self.statuses().await.into_iter().filter_map(|one| upgrade_blocker(&one, needs));
        let behind = behind.collect::<Vec<_>>().join(", ");
        Err(ProposeError::ClusterVersionTooOld { needs, level, behind })
    }

    /// Generates a request ID that is unique in the cluster.
    pub fn new_request_id(&self) -> String {
        format!("scheduler-{}-{:x}", self.id, self.serial.fetch_add(1, Ordering::Relaxed))
    }

    /// Proposes a write to Raft, forwarding it to the leader if necessary. On success, this scheduler has
    /// also applied the write.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] means that the write may have been applied.
    pub async fn propose(
        &self,
        op: Op,
        request_id: Option<String>,
        by: Option<String>,
    ) -> Result<AppliedWrite, ProposeError> {
        self.handle.cluster_id().ok_or(ProposeError::Uninitialized)?;
        self.check_cluster_version(&op).await?;
        let command = Command { now_ms: 0, request_id, op, by };
        let deadline = Instant::now() + LEADER_RETRY_TIMEOUT;
        let mut unknown = false;
        loop {
            match self.attempt(&command).await {
                Ok(accepted) => return Ok(accepted),
                Err(AttemptError::Final(error)) => return Err(error),
                Err(AttemptError::Unknown) if command.request_id.is_none() => {
                    return Err(ProposeError::Unknown);
                }
                Err(AttemptError::Unknown) => unknown = true,
                Err(AttemptError::NotServed) => {}
            }
            if Instant::now() > deadline {
                return Err(if unknown { ProposeError::Unknown } else { ProposeError::NoLeader });
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Proposes a write to this scheduler's own Raft replica, without forwarding to the leader or retries.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader, and otherwise like [`Cluster::propose`].
    pub async fn propose_local(&self, command: Command) -> Result<AppliedCommand, ProposeError> {
        match self.handle.propose(command).await {
            Ok(applied) => Ok(applied),
            Err(RaftRequestError::NotLeader) => Err(ProposeError::NotLeader(self.leader_address())),
            Err(RaftRequestError::Unknown) => Err(ProposeError::Unknown),
            Err(RaftRequestError::Overloaded) => Err(ProposeError::Overloaded),
            Err(RaftRequestError::ClusterVersionTooOld { needs, level }) => {
                Err(ProposeError::ClusterVersionTooOld { needs, level, behind: String::new() })
            }
            Err(RaftRequestError::Malformed(what)) => Err(ProposeError::Malformed(what)),
        }
    }

    /// Returns the Raft read index: a reader that has applied it sees all previously acknowledged writes.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader.
    pub async fn local_read_index(&self) -> Result<u64, ReadError> {
        let index = timeout(ATTEMPT_TIMEOUT, self.handle.read_index()).await;
        index.ok().and_then(Result::ok).ok_or_else(|| ReadError::NotLeader(self.leader_address()))
    }

    async fn attempt(&self, command: &Command) -> Result<AppliedWrite, AttemptError> {
        let AppliedCommand { result, index } = match self.leader_channel() {
            None => self.handle.propose(command.clone()).await?,
            Some(leader) => self.forward(leader, command).await?,
        };
        let applied = timeout(ATTEMPT_TIMEOUT, self.handle.wait_applied(index)).await;
        let reply =
            result.map_err(|refusal| AttemptError::Final(ProposeError::Refused(Box::new(refusal))))?;
        applied.map_err(|_| AttemptError::Unknown)?;
        Ok(AppliedWrite { reply, index })
    }

    async fn forward(&self, leader: Channel, command: &Command) -> Result<AppliedCommand, AttemptError> {
        let command = encode_command(command).map_err(|e| AttemptError::Final(e.into()))?.into();
        let mut client = RaftClient::new(leader);
        let answer = timeout(ATTEMPT_TIMEOUT, client.propose(ProposeRequest { command })).await;
        let answer =
            answer.map_err(|_| AttemptError::Unknown)?.map_err(|status| classify_forward_error(&status))?;
        let answer = answer.into_inner();
        Ok(AppliedCommand { result: decode_result(&answer.outcome)?, index: answer.index })
    }

    /// Returns the gRPC channel to the Raft leader, or `None` if the leader is this scheduler or unknown.
    /// Callers then use the local Raft replica, which rejects the request unless it is the leader.
    pub fn leader_channel(&self) -> Option<Channel> {
        let leader = self.handle.status().leader?;
        self.voters.get(&leader)?.channel.clone()
    }

    /// A read barrier: waits until this scheduler has applied all writes that were acknowledged before the
    /// call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn read_barrier(&self) -> Result<u64, ReadError> {
        self.handle.cluster_id().ok_or(ReadError::Uninitialized)?;
        let deadline = Instant::now() + LEADER_RETRY_TIMEOUT;
        loop {
            if let Ok(index) = self.try_read_barrier().await {
                return Ok(index);
            }
            if Instant::now() > deadline {
                return Err(ReadError::NoLeader);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    async fn try_read_barrier(&self) -> Result<u64, ReadError> {
        let index = match self.leader_channel() {
            None => self.local_read_index().await.ok(),
            Some(leader) => {
                let mut client = RaftClient::new(leader);
                let answer = timeout(ATTEMPT_TIMEOUT, client.read_index(ReadIndexRequest {})).await;
                answer.ok().and_then(Result::ok).map(|answer| answer.into_inner().index)
            }
        };
        let index = index.ok_or(ReadError::NoLeader)?;
        timeout(ATTEMPT_TIMEOUT, self.handle.wait_applied(index)).await.map_err(|_| ReadError::NoLeader)?;
        Ok(index)
    }
}

/// Decides from the gRPC error of a Raft proposal that was forwarded to the leader whether a retry is safe.
fn classify_forward_error(status: &Status) -> AttemptError {
    let reason = details(status).reason;
    match reason.as_str() {
        "NotLeader" => AttemptError::NotServed,
        "Overloaded" => AttemptError::Final(ProposeError::Overloaded),
        "Malformed" => AttemptError::Final(ProposeError::Malformed(status.message().into())),
        _ if leader_hint(status).is_some() => AttemptError::NotServed,
        // After a transport error, the request may or may not have been sent.
        _ => AttemptError::Unknown,
    }
}

/// Returns why a scheduler blocks the upgrade to a cluster version, or `None` if it doesn't.
pub fn upgrade_blocker(status: &SchedulerStatus, level: ClusterVersion) -> Option<String> {
    let id = status.id;
    if !status.reachable {
        return Some(format!("scheduler {id} is unreachable"));
    }
    let supported = ClusterVersion::from_number(status.cluster_version);
    let version = &status.version;
    (supported < level)
        .then(|| format!("scheduler {id} ({version}) supports cluster versions up to {supported}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrade_blocker_names_outdated_scheduler() {
        let status = |reachable, version: &str, cluster_version| SchedulerStatus {
            id: 2,
            reachable,
            version: version.into(),
            cluster_version,
            ..SchedulerStatus::default()
        };
        let check = |status, expected: Option<&str>| {
            assert_eq!(upgrade_blocker(&status, ClusterVersion::TEST_NEXT).as_deref(), expected);
        };
        check(status(true, "0.2.0", 2), None);
        check(status(true, "0.2.0", 1), Some("scheduler 2 (0.2.0) supports cluster versions up to 1"));
        check(status(false, "", 0), Some("scheduler 2 is unreachable"));
    }
}
