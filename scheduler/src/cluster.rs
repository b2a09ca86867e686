//! Reads and writes the replicated state from any scheduler. Leader-only operations are forwarded to the
//! leader, and retried where that is safe.
//!
//! A write rejected by a non-leader was never proposed, so it is always retried. A write with an unknown
//! outcome is retried only if it has a request ID, which deduplicates it.

use crate::raft::host::{Applied, Handle, NotServed};
use crate::vault::Vault;
use dray_model::NodeName;
use dray_proto::status::{details, leader_hint};
use dray_proto::v1::raft_client::RaftClient;
use dray_proto::v1::{ProposeRequest, ReadIndexRequest, SchedulerStatus, StandingRequest};
use futures::future::join_all;
use parking_lot::Mutex;
use scheduler_core::codec::{DecodeError, EncodeError, decode_result, encode_command};
use scheduler_core::liveness::Timing;
use scheduler_core::load::Metrics;
use scheduler_core::{Command, Level, Op, Refusal, Reply, State};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

/// How long a request is retried while no leader serves it.
const PATIENCE: Duration = Duration::from_secs(8);
/// Timeout for a single request to the leader.
const ATTEMPT: Duration = Duration::from_secs(4);
/// Timeout for fetching another scheduler's status.
const PROBE: Duration = Duration::from_millis(1_500);
/// Delay between attempts to reach the leader.
const PAUSE: Duration = Duration::from_millis(20);

/// How long a rejected node is listed in the scheduler's status. The node's agent reconnects much sooner.
const REFUSAL_SHOWN: Duration = Duration::from_secs(20);

/// A scheduler in the Raft group, either this one or a peer.
#[derive(Debug, Clone)]
pub struct Voter {
    /// The scheduler's gRPC address.
    pub address: SocketAddr,
    /// The channel to the scheduler, or `None` for the local scheduler.
    pub channel: Option<Channel>,
}

/// Fetches another scheduler's status. Returns `None` on error or timeout.
pub async fn ask_status(channel: &Channel) -> Option<SchedulerStatus> {
    let mut client = RaftClient::new(channel.clone());
    let answer = timeout(PROBE, client.standing(StandingRequest {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// A scheduler's handle for reading and writing the replicated cluster state.
#[derive(Debug, Clone)]
pub struct Cluster {
    handle: Handle,
    voters: Arc<BTreeMap<u64, Voter>>,
    id: u64,
    /// The highest cluster version that this scheduler supports.
    knows: Level,
    timing: Timing,
    vault: Vault,
    /// Counter for request IDs. Seeded with the start time, so that IDs stay unique across restarts.
    serial: Arc<AtomicU64>,
    /// When and why this scheduler last rejected each node's agent.
    refused: Arc<Mutex<BTreeMap<NodeName, (Instant, String)>>>,
    /// Resource usage reported by the nodes. Empty unless this scheduler is the leader.
    metrics: Arc<Mutex<Metrics>>,
}

/// The result of a write that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// The state machine's reply.
    pub reply: Reply,
    /// The write's index in the Raft log. This scheduler has applied the entry.
    pub index: u64,
}

/// The reason why a write was not applied, or why its outcome is unknown.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// The write requires the leader. Holds the leader's address, if known.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// There is no leader, or the leader is unreachable.
    #[error(
        "no leader is elected, so nothing was changed; retry when a quorum of the \
        schedulers is available"
    )]
    NoLeader,
    /// This scheduler has not been bootstrapped.
    #[error("{}", ReadError::Uninitialized)]
    Uninitialized,
    /// The write may or may not have been applied.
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
    Early {
        /// The cluster version that the write requires.
        needs: Level,
        /// The current cluster version.
        level: Level,
        /// A description of the schedulers that block the upgrade.
        behind: String,
    },
    /// Too many proposals are pending.
    #[error("the leader is overloaded; retry later")]
    Overloaded,
    /// A command or result failed to encode or decode, due to a bug or mismatched scheduler versions.
    #[error("malformed message between schedulers: {0}")]
    Malformed(String),
}

/// The reason why a linearizable read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The read requires the leader. Holds the leader's address, if known.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// No leader confirmed the read index in time.
    #[error("no leader is elected; retry when a quorum of the schedulers is available")]
    NoLeader,
    /// This scheduler has not been bootstrapped.
    #[error(
        "this scheduler's data directory is empty. For a new cluster, start all schedulers and run `clusterctl cluster \
         bootstrap`; if the scheduler had data before, see docs/recovery.md"
    )]
    Uninitialized,
}

/// The failure of a single attempt to propose a command.
enum Setback {
    /// The command was never proposed, so a retry is safe.
    NotServed,
    /// The command may have been proposed.
    Unknown,
    /// The error is not retryable.
    Final(ProposeError),
}

impl From<EncodeError> for ProposeError {
    fn from(error: EncodeError) -> Self {
        ProposeError::Malformed(error.to_string())
    }
}

impl From<DecodeError> for Setback {
    fn from(error: DecodeError) -> Self {
        Setback::Final(ProposeError::Malformed(error.to_string()))
    }
}

impl From<NotServed> for Setback {
    fn from(error: NotServed) -> Self {
        match error {
            NotServed::NotLeader => Setback::NotServed,
            NotServed::Unknown => Setback::Unknown,
            NotServed::Overloaded => Setback::Final(ProposeError::Overloaded),
            NotServed::Early { needs, level } => {
                Setback::Final(ProposeError::Early { needs, level, behind: String::new() })
            }
            NotServed::Malformed(what) => Setback::Final(ProposeError::Malformed(what)),
        }
    }
}

impl Cluster {
    /// Creates the cluster handle for scheduler `id`, one of `voters`.
    pub fn new(
        id: u64,
        handle: Handle,
        voters: BTreeMap<u64, Voter>,
        knows: Level,
        timing: Timing,
    ) -> Cluster {
        let serial = dray_linux::clock::unix_us();
        Cluster {
            handle,
            voters: Arc::new(voters),
            id,
            knows,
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
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Calls `look` with the state, this scheduler's usage metrics, and the leader's clock in milliseconds.
    pub fn with_metrics<T>(&self, look: impl FnOnce(&State, &mut Metrics, u64) -> T) -> T {
        self.handle.view(|state| look(state, &mut self.metrics.lock(), self.handle.now_ms(state)))
    }

    /// Returns this scheduler's Raft ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns all schedulers by Raft ID, including this one.
    pub fn voters(&self) -> &BTreeMap<u64, Voter> {
        &self.voters
    }

    /// Returns the address of the last known leader.
    pub fn leader_address(&self) -> Option<String> {
        let leader = self.handle.standing().leader?;
        self.voters.get(&leader).map(|voter| voter.address.to_string())
    }

    /// Returns this scheduler's status.
    pub fn status_here(&self) -> SchedulerStatus {
        let standing = self.handle.standing();
        let address = self.voters.get(&self.id).map(|voter| voter.address.to_string());
        let config = self.handle.config();
        SchedulerStatus {
            id: self.id,
            address: address.unwrap_or_default(),
            leader: standing.leader == Some(self.id),
            reachable: true,
            term: standing.term,
            applied: self.handle.view(State::applied),
            version: env!("CARGO_PKG_VERSION").into(),
            level: self.knows.number(),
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
    pub fn note_refusal(&self, node: &NodeName, reason: Option<String>) {
        let mut refused = self.refused.lock();
        match reason {
            Some(reason) => refused.insert(node.clone(), (Instant::now(), reason)),
            None => refused.remove(node),
        };
    }

    fn refused_nodes(&self) -> BTreeMap<String, String> {
        let mut refused = self.refused.lock();
        refused.retain(|_, (at, _)| at.elapsed() < REFUSAL_SHOWN);
        refused.iter().map(|(node, (_, reason))| (node.to_string(), reason.clone())).collect()
    }

    /// Fetches the status of all schedulers. Those that don't respond are marked unreachable.
    pub async fn statuses(&self) -> Vec<SchedulerStatus> {
        join_all(self.voters.iter().map(|(id, voter)| self.status_of(*id, voter))).await
    }

    async fn status_of(&self, id: u64, voter: &Voter) -> SchedulerStatus {
        let Some(channel) = &voter.channel else { return self.status_here() };
        let unreachable =
            || SchedulerStatus { id, address: voter.address.to_string(), ..SchedulerStatus::default() };
        ask_status(channel).await.unwrap_or_else(unreachable)
    }

    /// Rejects an operation that needs a newer cluster version, naming the schedulers that block the upgrade.
    async fn check_level(&self, op: &Op) -> Result<(), ProposeError> {
        let (needs, level) = (op.needs(), self.handle.view(State::level));
        if needs <= level {
            return Ok(());
        }
        let behind = self.statuses().await.into_iter().filter_map(|one| holds_back(&one, needs));
        let behind = behind.collect::<Vec<_>>().join(", ");
        Err(ProposeError::Early { needs, level, behind })
    }

    /// Generates a request ID that is unique in the cluster.
    pub fn new_request_id(&self) -> String {
        format!("scheduler-{}-{:x}", self.id, self.serial.fetch_add(1, Ordering::Relaxed))
    }

    /// Proposes a write, forwarding it to the leader if necessary. On success, this scheduler has also
    /// applied the write.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] means that the write may have been applied.
    pub async fn propose(
        &self,
        op: Op,
        request_id: Option<String>,
        by: Option<String>,
    ) -> Result<Accepted, ProposeError> {
        self.handle.cluster_id().ok_or(ProposeError::Uninitialized)?;
        self.check_level(&op).await?;
        let command = Command { now_ms: 0, request_id, op, by };
        let deadline = Instant::now() + PATIENCE;
        let mut unknown = false;
        loop {
            match self.attempt(&command).await {
                Ok(accepted) => return Ok(accepted),
                Err(Setback::Final(error)) => return Err(error),
                Err(Setback::Unknown) if command.request_id.is_none() => return Err(ProposeError::Unknown),
                Err(Setback::Unknown) => unknown = true,
                Err(Setback::NotServed) => {}
            }
            if Instant::now() > deadline {
                return Err(if unknown { ProposeError::Unknown } else { ProposeError::NoLeader });
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Proposes a write on this scheduler, without forwarding or retries.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader, and otherwise like [`Cluster::propose`].
    pub async fn propose_here(&self, command: Command) -> Result<Applied, ProposeError> {
        match self.handle.propose(command).await {
            Ok(applied) => Ok(applied),
            Err(NotServed::NotLeader) => Err(ProposeError::NotLeader(self.leader_address())),
            Err(NotServed::Unknown) => Err(ProposeError::Unknown),
            Err(NotServed::Overloaded) => Err(ProposeError::Overloaded),
            Err(NotServed::Early { needs, level }) => {
                Err(ProposeError::Early { needs, level, behind: String::new() })
            }
            Err(NotServed::Malformed(what)) => Err(ProposeError::Malformed(what)),
        }
    }

    /// Returns the Raft read index: a reader that has applied it sees all previously acknowledged writes.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader.
    pub async fn read_index_here(&self) -> Result<u64, ReadError> {
        let index = timeout(ATTEMPT, self.handle.read_index()).await;
        index.ok().and_then(Result::ok).ok_or_else(|| ReadError::NotLeader(self.leader_address()))
    }

    async fn attempt(&self, command: &Command) -> Result<Accepted, Setback> {
        let Applied { result, index } = match self.leader_channel() {
            None => self.handle.propose(command.clone()).await?,
            Some(leader) => self.forward(leader, command).await?,
        };
        let applied = timeout(ATTEMPT, self.handle.wait_applied(index)).await;
        let reply = result.map_err(|refusal| Setback::Final(ProposeError::Refused(Box::new(refusal))))?;
        applied.map_err(|_| Setback::Unknown)?;
        Ok(Accepted { reply, index })
    }

    async fn forward(&self, leader: Channel, command: &Command) -> Result<Applied, Setback> {
        let command = encode_command(command).map_err(|e| Setback::Final(e.into()))?.into();
        let mut client = RaftClient::new(leader);
        let answer = timeout(ATTEMPT, client.propose(ProposeRequest { command })).await;
        let answer = answer.map_err(|_| Setback::Unknown)?.map_err(|status| setback_of(&status))?;
        let answer = answer.into_inner();
        Ok(Applied { result: decode_result(&answer.outcome)?, index: answer.index })
    }

    /// Returns the channel to the leader, or `None` if the leader is this scheduler or unknown. Callers then
    /// use the local replica, which rejects the request unless it is the leader.
    pub fn leader_channel(&self) -> Option<Channel> {
        let leader = self.handle.standing().leader?;
        self.voters.get(&leader)?.channel.clone()
    }

    /// A read barrier: waits until this scheduler has applied all writes that were acknowledged before the
    /// call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn settle(&self) -> Result<u64, ReadError> {
        self.handle.cluster_id().ok_or(ReadError::Uninitialized)?;
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Ok(index) = self.try_settle().await {
                return Ok(index);
            }
            if Instant::now() > deadline {
                return Err(ReadError::NoLeader);
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn try_settle(&self) -> Result<u64, ReadError> {
        let index = match self.leader_channel() {
            None => self.read_index_here().await.ok(),
            Some(leader) => {
                let mut client = RaftClient::new(leader);
                let answer = timeout(ATTEMPT, client.read_index(ReadIndexRequest {})).await;
                answer.ok().and_then(Result::ok).map(|answer| answer.into_inner().index)
            }
        };
        let index = index.ok_or(ReadError::NoLeader)?;
        timeout(ATTEMPT, self.handle.wait_applied(index)).await.map_err(|_| ReadError::NoLeader)?;
        Ok(index)
    }
}

/// Classifies the gRPC error of a proposal that was forwarded to the leader.
fn setback_of(status: &Status) -> Setback {
    let reason = details(status).reason;
    match reason.as_str() {
        "NotLeader" => Setback::NotServed,
        "Overloaded" => Setback::Final(ProposeError::Overloaded),
        "Malformed" => Setback::Final(ProposeError::Malformed(status.message().into())),
        _ if leader_hint(status).is_some() => Setback::NotServed,
        // After a transport error, the request may or may not have been sent.
        _ => Setback::Unknown,
    }
}

/// Returns why a scheduler blocks the upgrade to a cluster version, or `None` if it doesn't.
pub fn holds_back(status: &SchedulerStatus, level: Level) -> Option<String> {
    let id = status.id;
    if !status.reachable {
        return Some(format!("scheduler {id} is unreachable"));
    }
    let knows = Level::of_number(status.level);
    let version = &status.version;
    (knows < level).then(|| format!("scheduler {id} ({version}) supports cluster versions up to {knows}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scheduler_that_is_behind_is_named() {
        let status = |reachable, version: &str, level| SchedulerStatus {
            id: 2,
            reachable,
            version: version.into(),
            level,
            ..SchedulerStatus::default()
        };
        let check = |status, says: Option<&str>| {
            assert_eq!(holds_back(&status, Level::TEST_NEXT).as_deref(), says);
        };
        check(status(true, "0.2.0", 2), None);
        check(status(true, "0.2.0", 1), Some("scheduler 2 (0.2.0) supports cluster versions up to 1"));
        check(status(false, "", 0), Some("scheduler 2 is unreachable"));
    }
}
