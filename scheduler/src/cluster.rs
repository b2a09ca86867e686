//! Reading and writing the replicated state from any scheduler: what only the
//! leader can do is forwarded to it, and repeated where that is safe.
//!
//! A write that was refused by a scheduler that isn't the leader was never
//! proposed and is repeated freely. One whose fate is unknown is repeated only
//! under its request id, which makes the second do nothing if the first did.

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

/// How long a request may look for a leader that serves it.
const PATIENCE: Duration = Duration::from_secs(8);
/// How long the leader may take for one request.
const ATTEMPT: Duration = Duration::from_secs(4);
/// How long another scheduler may take to say that it is there.
const PROBE: Duration = Duration::from_millis(1_500);
/// Between two attempts.
const PAUSE: Duration = Duration::from_millis(20);

/// How long a refused node is shown. Its agent calls again much sooner.
const REFUSAL_SHOWN: Duration = Duration::from_secs(20);

/// Another scheduler, or this one.
#[derive(Debug, Clone)]
pub struct Voter {
    /// Where it serves.
    pub address: SocketAddr,
    /// How to reach it; `None`: it is this one.
    pub channel: Option<Channel>,
}

/// Where another scheduler stands, if it answers.
pub async fn ask_status(channel: &Channel) -> Option<SchedulerStatus> {
    let mut client = RaftClient::new(channel.clone());
    let answer = timeout(PROBE, client.standing(StandingRequest {})).await;
    Some(answer.ok()?.ok()?.into_inner())
}

/// The replicated state, as one scheduler sees and changes it.
#[derive(Debug, Clone)]
pub struct Cluster {
    handle: Handle,
    voters: Arc<BTreeMap<u64, Voter>>,
    id: u64,
    /// The highest level that this scheduler goes along with.
    knows: Level,
    timing: Timing,
    vault: Vault,
    /// Makes request ids; unique with the id and the time of the start.
    serial: Arc<AtomicU64>,
    /// When and why this scheduler last refused each node's agent.
    refused: Arc<Mutex<BTreeMap<NodeName, (Instant, String)>>>,
    /// What the nodes use. Empty unless this scheduler leads.
    metrics: Arc<Mutex<Metrics>>,
}

/// A write that was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Accepted {
    /// The state machine's answer.
    pub reply: Reply,
    /// Where in the log it is; this scheduler has applied it.
    pub index: u64,
}

/// Why a write wasn't applied, as far as we know.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The state machine says no.
    #[error(transparent)]
    Refused(Box<Refusal>),
    /// Only the leader may do this, and this isn't it.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// There is no leader, or it can't be reached.
    #[error(
        "no scheduler leads at the moment, so nothing was changed; repeat this when a majority of the \
         schedulers is up"
    )]
    NoLeader,
    /// This scheduler has no cluster.
    #[error("{}", ReadError::Uninitialized)]
    Uninitialized,
    /// It may or may not be applied.
    #[error(
        "the leader was lost before it answered: the change may or may not have been made; repeat it with \
         the same request_id, which does it at most once"
    )]
    Unknown,
    /// Some schedulers or agents are older than what is asked for.
    #[error(
        "this needs level {needs} of the cluster, which is at level {level}: {}; upgrade all schedulers and agents, and \
         repeat this (`clusterctl cluster status` shows their versions)",
        if behind.is_empty() { "some node's agent is too old" } else { behind }
    )]
    Early {
        /// What it needs.
        needs: Level,
        /// The cluster's.
        level: Level,
        /// The schedulers that are behind, in words.
        behind: String,
    },
    /// Too much is waiting.
    #[error("the leader has too much to do; repeat this later")]
    Overloaded,
    /// A defect, or schedulers of different versions.
    #[error("schedulers don't understand each other: {0}")]
    Malformed(String),
}

/// Why the state can't be read as of now.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// Only the leader may do this, and this isn't it.
    #[error("this scheduler is not the leader")]
    NotLeader(Option<String>),
    /// Nobody can say what is true now.
    #[error("no scheduler leads at the moment; repeat this when a majority of the schedulers is up")]
    NoLeader,
    /// This scheduler has no cluster.
    #[error(
        "this scheduler's data directory is empty. For a new cluster, start all schedulers and run `clusterctl cluster \
         bootstrap`; if the scheduler had data before, see docs/recovery.md"
    )]
    Uninitialized,
}

/// What one attempt came to when it came to nothing.
enum Setback {
    /// Never proposed.
    NotServed,
    /// May have been proposed.
    Unknown,
    /// Trying again is no use.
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
    /// The state as scheduler `id` of `voters` sees it.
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

    /// Gives the scheduler the key of the secrets in the state.
    #[must_use]
    pub fn with_vault(self, vault: Vault) -> Cluster {
        Cluster { vault, ..self }
    }

    /// Encrypts and decrypts the secrets in the state.
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    /// This scheduler's replica.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Looks at the state, at the usage that this scheduler has heard of, and at the leader's time.
    pub fn with_metrics<T>(&self, look: impl FnOnce(&State, &mut Metrics, u64) -> T) -> T {
        self.handle.view(|state| look(state, &mut self.metrics.lock(), self.handle.now_ms(state)))
    }

    /// This scheduler's id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// All schedulers.
    pub fn voters(&self) -> &BTreeMap<u64, Voter> {
        &self.voters
    }

    /// Where the leader serves, as far as this scheduler knows.
    pub fn leader_address(&self) -> Option<String> {
        let leader = self.handle.standing().leader?;
        self.voters.get(&leader).map(|voter| voter.address.to_string())
    }

    /// Where this scheduler stands.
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

    /// Notes why a node's agent was refused, for `cluster status`; or with `None`, that it wasn't.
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

    /// Where each scheduler stands; one that doesn't answer is unreachable.
    pub async fn statuses(&self) -> Vec<SchedulerStatus> {
        join_all(self.voters.iter().map(|(id, voter)| self.status_of(*id, voter))).await
    }

    async fn status_of(&self, id: u64, voter: &Voter) -> SchedulerStatus {
        let Some(channel) = &voter.channel else { return self.status_here() };
        let unreachable =
            || SchedulerStatus { id, address: voter.address.to_string(), ..SchedulerStatus::default() };
        ask_status(channel).await.unwrap_or_else(unreachable)
    }

    /// Refuses what the cluster's level doesn't allow yet, and names who holds the level back.
    async fn check_level(&self, op: &Op) -> Result<(), ProposeError> {
        let (needs, level) = (op.needs(), self.handle.view(State::level));
        if needs <= level {
            return Ok(());
        }
        let behind = self.statuses().await.into_iter().filter_map(|one| holds_back(&one, needs));
        let behind = behind.collect::<Vec<_>>().join(", ");
        Err(ProposeError::Early { needs, level, behind })
    }

    /// A request id that nobody else makes.
    pub fn new_request_id(&self) -> String {
        format!("scheduler-{}-{:x}", self.id, self.serial.fetch_add(1, Ordering::Relaxed))
    }

    /// Writes, wherever the leader is. When this returns well, this scheduler
    /// has applied it, too.
    ///
    /// # Errors
    /// Says whether it was certainly not applied.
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

    /// Writes, if this scheduler is the leader.
    ///
    /// # Errors
    /// It isn't, or as for [`Cluster::propose`].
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

    /// The index up to which a reader must have applied to see everything that
    /// was acknowledged before, if this scheduler is the leader.
    ///
    /// # Errors
    /// It isn't.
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

    /// The channel to the leader; `None` while that is this scheduler, or
    /// unknown: then this one's replica says that it doesn't lead.
    pub fn leader_channel(&self) -> Option<Channel> {
        let leader = self.handle.standing().leader?;
        self.voters.get(&leader)?.channel.clone()
    }

    /// Returns once this scheduler's state holds everything that was
    /// acknowledged before the call.
    ///
    /// # Errors
    /// No leader could confirm it in time.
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

/// What a leader's refusal to serve means for the one who asked.
fn setback_of(status: &Status) -> Setback {
    let reason = details(status).reason;
    match reason.as_str() {
        "NotLeader" => Setback::NotServed,
        "Overloaded" => Setback::Final(ProposeError::Overloaded),
        "Malformed" => Setback::Final(ProposeError::Malformed(status.message().into())),
        _ if leader_hint(status).is_some() => Setback::NotServed,
        // The transport's own errors don't say whether anything was sent.
        _ => Setback::Unknown,
    }
}

/// Says of a scheduler that it doesn't go along with a level.
pub fn holds_back(status: &SchedulerStatus, level: Level) -> Option<String> {
    let id = status.id;
    if !status.reachable {
        return Some(format!("scheduler {id} can't be reached"));
    }
    let knows = Level::of_number(status.level);
    let version = &status.version;
    (knows < level).then(|| format!("scheduler {id} ({version}) knows levels up to {knows}"))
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
        check(status(true, "0.2.0", 1), Some("scheduler 2 (0.2.0) knows levels up to 1"));
        check(status(false, "", 0), Some("scheduler 2 can't be reached"));
    }
}
