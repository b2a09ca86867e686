//! Reads and writes the replicated cluster state from any scheduler. Operations that need the Raft
//! leader are forwarded to it, and retried where that is safe.
//!
//! A write rejected by a non-leader was never proposed, so it is always retried. A write with an
//! unknown outcome is retried too, because its request ID deduplicates it.

pub mod health;
pub mod membership;
pub mod state_backup;
pub mod trust;
pub mod vault;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use dray_model::{LogMismatch, NodeName};
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::internal::{RaftStatusRequest, VoterStatus};
use dray_proto::status::not_leader;
use dray_scheduler_core::consensus::AppliedProposal;
use dray_scheduler_core::load::Metrics;
use dray_scheduler_core::{ClusterVersion, Command, Op, Reply, State};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::cluster::vault::Vault;
use crate::config::{Config, Timing};
use crate::raft::error::{ProposeError, ReadError};
use crate::raft::host::RaftHandle;
use crate::raft::peers::Peers;
use crate::raft::submit::{ATTEMPT_TIMEOUT, Submitter};

/// How long a read or write of the cluster state is retried while no Raft leader serves it. Spans
/// several elections, but stays below the ten seconds after which a client tries another scheduler.
const LEADER_RETRY_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a read is retried once the leader has been missing for longer. Another scheduler may
/// have one. Short, so that the client soon asks that one.
const OUTAGE_RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a scheduler checks that it is up to date, unless reads do so. A fifth of
/// [`STALENESS_MAX`], so that one failed check ends no stream.
pub const FRESHNESS_INTERVAL: Duration = Duration::from_secs(1);
/// How long streams go on without such a check. Longer than an election.
pub const STALENESS_MAX: Duration = Duration::from_secs(5);
/// Timeout for fetching another scheduler's status. Half of `clusterctl`'s timeout for the whole
/// status, so that a dead peer doesn't fail it.
const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// Delay between attempts to reach the Raft leader. Small beside an election, so that it adds
/// little to a failover.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// How long a node whose agent this scheduler rejected stays listed in the scheduler's status. A
/// running agent retries much sooner, which renews the entry.
const REJECTED_NODE_TTL: Duration = Duration::from_secs(20);

/// The result of a gRPC call.
pub type RpcResult<T> = Result<tonic::Response<T>, Status>;

/// Waits for the response to a gRPC call that may fail. Returns `None` on error or timeout.
pub async fn try_call<T>(limit: Duration, call: impl Future<Output = RpcResult<T>>) -> Option<T> {
    Some(timeout(limit, call).await.ok()?.ok()?.into_inner())
}

/// Why a scheduler has rejected a node's agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NodeRejection {
    /// The scheduler's Raft log doesn't continue the one that the node has seen.
    #[error(transparent)]
    Log(LogMismatch),
    /// The node is connected with another boot ID.
    #[error("two machines run as this node, so its tasks may run twice")]
    Cloned,
}

/// A scheduler's handle for reading and writing the replicated cluster state.
#[derive(Debug, Clone)]
pub struct Cluster {
    handle: RaftHandle,
    peers: Peers,
    submitter: Submitter,
    id: u64,
    /// The address at which others reach this scheduler.
    address: SocketAddr,
    timing: Timing,
    certificate_lifetime: Duration,
    cpu_baseline: Option<dray_model::CpuBaseline>,
    vault: Vault,
    /// Counter for request IDs. Seeded with the start time, so that IDs stay unique across
    /// restarts.
    serial: Arc<AtomicU64>,
    /// When and why this scheduler last rejected each node's agent.
    refused: Arc<Mutex<BTreeMap<NodeName, (Instant, NodeRejection)>>>,
    /// The ID of the last other cluster whose scheduler has contacted this one.
    other_cluster: Arc<Mutex<Option<String>>>,
    /// Why the last scheduled backup failed. Empty if it didn't.
    backup_error: Arc<Mutex<String>>,
    /// Resource usage reported by the nodes. Empty unless this scheduler is the leader.
    metrics: Arc<Mutex<Metrics>>,
    current_at: Arc<Mutex<Instant>>,
}

impl Cluster {
    /// Creates the cluster handle for the scheduler that runs `handle`.
    pub fn new(handle: RaftHandle, peers: Peers, config: &Config, vault: Vault) -> Cluster {
        let serial = dray_host::clock::unix_us();
        Cluster {
            id: handle.config().id,
            submitter: Submitter::start(handle.clone(), peers.clone()),
            handle,
            peers,
            address: config.advertise,
            timing: config.timing,
            certificate_lifetime: config.certificate_lifetime,
            cpu_baseline: config.cpu_baseline,
            vault,
            serial: Arc::new(AtomicU64::new(serial)),
            refused: Arc::default(),
            other_cluster: Arc::default(),
            backup_error: Arc::default(),
            metrics: Arc::default(),
            current_at: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Returns the `cpuBaseline` of workloads that are applied without one.
    pub fn cpu_baseline(&self) -> Option<dray_model::CpuBaseline> {
        self.cpu_baseline
    }

    /// Returns the vault that encrypts and decrypts secrets.
    pub fn vault(&self) -> &Vault {
        &self.vault
    }

    /// Runs a controller whenever this scheduler is the leader and has applied its predecessors'
    /// entries. Cancels it when the leadership ends. Returns when the Raft replica stops.
    pub async fn while_leading<F: Future<Output = ()>>(&self, lead: impl Fn() -> F) {
        let mut raft_status = self.handle().subscribe_status();
        while let Ok(term) = raft_status.wait_for(|now| now.is_leader).await.map(|now| now.term) {
            let leading = async {
                while self.read_barrier().await.is_err() {
                    tokio::time::sleep(Duration::from_millis(200)).await;
                }
                lead().await;
            };

            tokio::select! {
                () = leading => {}
                _ = raft_status.wait_for(|now| !now.is_leader || now.term != term) => {}
            }
        }
    }

    pub fn timing(&self) -> Timing {
        self.timing
    }

    /// Returns how long the certificates that this scheduler issues to daemons are valid.
    pub fn certificate_lifetime(&self) -> Duration {
        self.certificate_lifetime
    }

    /// Returns the cluster's time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.handle.view(|state| self.handle.now_ms(state))
    }

    /// Returns the handle to this scheduler's Raft replica.
    pub fn handle(&self) -> &RaftHandle {
        &self.handle
    }

    /// Calls `read` with the cluster state, the resource usage metrics that this scheduler has
    /// collected, and the leader's clock in milliseconds.
    pub fn with_metrics<T>(&self, read: impl FnOnce(&State, &mut Metrics, u64) -> T) -> T {
        self.handle.view(|state| read(state, &mut self.metrics.lock(), self.handle.now_ms(state)))
    }

    /// Returns this scheduler's Raft ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns the address at which others reach this scheduler.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Returns the channel to scheduler `id`, or `None` if that is this scheduler or its address is
    /// unknown.
    pub fn channel(&self, id: u64) -> Option<Channel> {
        if id == self.id { None } else { self.peers.channel(id) }
    }

    /// Returns the error that redirects a gRPC caller to the last known Raft leader.
    pub fn not_leader(&self) -> Status {
        not_leader(self.leader_address().as_deref())
    }

    pub(crate) fn leader_address(&self) -> Option<String> {
        let leader = self.handle.status().leader?;
        let address = if leader == self.id { self.address } else { self.peers.address(leader)? };
        Some(address.to_string())
    }

    /// Returns this scheduler's status.
    pub fn local_status(&self) -> VoterStatus {
        let raft_status = self.handle.status();
        let config = self.handle.config();
        let (last_term, last_index) = self.handle.last_entry();
        VoterStatus {
            id: self.id,
            address: self.address.to_string(),
            leader: raft_status.leader == Some(self.id),
            reachable: true,
            term: raft_status.term,
            applied: self.handle.view(State::applied),
            version: env!("CARGO_PKG_VERSION").into(),
            cluster_version: config.max_version.number(),
            lease_ms: self.timing.lease_ms,
            loss_ms: self.timing.loss_ms,
            key_number: self.vault.key().number(),
            cluster_id: self.cluster_id(),
            nonce: config.nonce,
            cluster_cidr: config.cidr.to_string(),
            refused_nodes: self
                .refused_nodes()
                .iter()
                .map(|(node, why)| (node.to_string(), why.to_string()))
                .collect(),
            last_term,
            last_index,
            backup_error: self.backup_error.lock().clone(),
        }
    }

    /// Records why the last scheduled backup failed, for `cluster status`. An empty string clears
    /// the record.
    pub fn record_backup_error(&self, error: String) {
        *self.backup_error.lock() = error;
    }

    /// Records why a node's agent was rejected, for `cluster status`. `None` clears the record.
    pub fn record_rejection(&self, node: &NodeName, reason: Option<NodeRejection>) {
        let mut refused = self.refused.lock();
        match reason {
            Some(reason) => refused.insert(node.clone(), (Instant::now(), reason)),
            None => refused.remove(node),
        };
    }

    /// Records what another scheduler has said about itself.
    pub fn record_announcement(
        &self,
        id: u64,
        RaftStatusRequest { cluster_id, address }: RaftStatusRequest,
    ) {
        if cluster_id != self.cluster_id() {
            *self.other_cluster.lock() = Some(cluster_id);
        } else if let Ok(address) = address.parse() {
            self.peers.announce(id, address);
        }
    }

    /// Returns the ID of the last other cluster whose scheduler has contacted this one.
    pub fn other_cluster(&self) -> Option<String> {
        self.other_cluster.lock().clone()
    }

    /// Returns the nodes that this scheduler has recently rejected.
    pub fn refused_nodes(&self) -> BTreeMap<NodeName, NodeRejection> {
        let mut refused = self.refused.lock();
        refused.retain(|_, (at, _)| at.elapsed() < REJECTED_NODE_TTL);
        refused.iter().map(|(node, (_, reason))| (node.clone(), *reason)).collect()
    }

    /// Returns the cluster's ID, or the empty string if this scheduler has no data.
    pub fn cluster_id(&self) -> String {
        self.handle.cluster_id().map(|id| id.to_string()).unwrap_or_default()
    }

    /// Fetches the status of all members, marking those that don't respond as unreachable. A
    /// scheduler that belongs to no cluster returns its own.
    pub async fn statuses(&self) -> Vec<VoterStatus> {
        let members = self.peers.members();
        if members.current().is_empty() {
            return vec![self.local_status()];
        }
        join_all(members.current().keys().map(|id| self.status_of(*id))).await
    }

    async fn status_of(&self, id: u64) -> VoterStatus {
        let Some(channel) = self.channel(id) else { return self.local_status() };
        self.fetch_status(channel).await.unwrap_or_else(|_| {
            let address =
                self.peers.address(id).map(|address| address.to_string()).unwrap_or_default();
            VoterStatus { id, address, ..VoterStatus::default() }
        })
    }

    /// Fetches another scheduler's status, and announces this one's address to it.
    ///
    /// # Errors
    /// Fails if the scheduler refuses the call, or doesn't respond in time.
    pub async fn fetch_status(&self, channel: Channel) -> Result<VoterStatus, Status> {
        let request =
            RaftStatusRequest { cluster_id: self.cluster_id(), address: self.address.to_string() };
        let response =
            timeout(STATUS_TIMEOUT, RaftServiceClient::new(channel).raft_status(request)).await;
        Ok(response.map_err(|_| Status::deadline_exceeded("timed out"))??.into_inner())
    }

    /// Rejects an operation that needs a newer cluster version, naming the schedulers that block
    /// the upgrade.
    async fn check_cluster_version(&self, op: &Op) -> Result<(), ProposeError> {
        let needs = op.min_version();
        let current = self.handle.view(State::cluster_version);
        if needs <= current {
            return Ok(());
        }

        let behind =
            self.statuses().await.into_iter().filter_map(|one| upgrade_blocker(&one, needs));
        let behind = behind.collect::<Vec<_>>().join(", ");
        Err(ProposeError::ClusterVersionTooOld { needs, current, behind })
    }

    /// Generates a request ID that is unique in the cluster.
    pub fn new_request_id(&self) -> String {
        format!("scheduler-{}-{:x}", self.id, self.serial.fetch_add(1, Ordering::Relaxed))
    }

    /// Proposes a write to Raft, forwarding it to the leader if necessary. On success, this
    /// scheduler has also applied the write.
    ///
    /// # Errors
    /// [`ProposeError::Unknown`] means that the write may have been applied.
    pub async fn propose(
        &self,
        op: Op,
        request_id: String,
        by: Option<String>,
    ) -> Result<Reply, ProposeError> {
        self.propose_command(Command { request_id: Some(request_id), by, ..Command::new(0, op) })
            .await
    }

    /// Like [`Cluster::propose`]. The command must have a request ID, because it may be sent again.
    ///
    /// # Errors
    /// [`ProposeError::Refused`] if the state machine rejects the command.
    /// [`ProposeError::Unknown`] means that the write may have been applied.
    pub async fn propose_command(&self, command: Command) -> Result<Reply, ProposeError> {
        self.handle.cluster_id().ok_or(ProposeError::Uninitialized)?;
        self.check_cluster_version(&command.op).await?;

        let deadline = Instant::now() + LEADER_RETRY_TIMEOUT;
        retry_proposal(deadline, || self.attempt(&command)).await
    }

    /// Proposes a write to this scheduler's own Raft replica, without forwarding to the leader or
    /// retries.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader, and otherwise like [`Cluster::propose`].
    pub async fn propose_local(&self, command: Command) -> Result<AppliedProposal, ProposeError> {
        match self.handle.propose(command).await {
            Err(ProposeError::NotLeader(_)) => Err(ProposeError::NotLeader(self.leader_address())),
            result => result,
        }
    }

    /// Proposes one of the leader's own operations like [`Cluster::propose_local`], and returns a
    /// refusal as an error.
    ///
    /// # Errors
    /// [`ProposeError::Refused`] if the state machine rejects the operation. Otherwise, fails like
    /// [`Cluster::propose_local`].
    pub async fn propose_as_leader(&self, op: Op) -> Result<Reply, ProposeError> {
        let applied = self.propose_local(Command::new(0, op)).await?;
        applied.result.map_err(|refusal| ProposeError::Refused(Box::new(refusal)))
    }

    /// Returns the Raft read index: a reader that has applied it sees all previously acknowledged
    /// writes.
    ///
    /// # Errors
    /// Fails if this scheduler is not the leader.
    pub async fn local_read_index(&self) -> Result<u64, ReadError> {
        let index = timeout(ATTEMPT_TIMEOUT, self.handle.read_index()).await;
        index.ok().flatten().ok_or_else(|| ReadError::NotLeader(self.leader_address()))
    }

    async fn attempt(&self, command: &Command) -> Result<Reply, ProposeError> {
        let AppliedProposal { result, index } = self.submitter.propose(command).await?;
        let applied = timeout(ATTEMPT_TIMEOUT, self.handle.wait_applied(index)).await;
        let reply = result.map_err(|refusal| ProposeError::Refused(Box::new(refusal)))?;
        applied.map(|()| reply).map_err(|_| ProposeError::Unknown)
    }

    /// Returns the gRPC channel to the Raft leader, or `None` if the leader is this scheduler or
    /// unknown. Callers then use the local Raft replica, which rejects the request unless it is the
    /// leader.
    pub fn leader_channel(&self) -> Option<Channel> {
        self.channel(self.handle.status().leader?)
    }

    /// A read barrier: waits until this scheduler has applied all writes that were acknowledged
    /// before the call.
    ///
    /// # Errors
    /// Fails if no leader confirms the read index in time.
    pub async fn read_barrier(&self) -> Result<(), ReadError> {
        self.handle.cluster_id().ok_or(ReadError::Uninitialized)?;
        let deadline =
            (self.current_at() + LEADER_RETRY_TIMEOUT).max(Instant::now() + OUTAGE_RETRY_TIMEOUT);
        while self.try_read_barrier().await.is_none() {
            if Instant::now() > deadline {
                return Err(ReadError::NoLeader);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    }

    /// When this scheduler last passed a read barrier. To know a leader isn't enough: behind a
    /// one-way partition, a follower gets heartbeats but no entries.
    fn current_at(&self) -> Instant {
        *self.current_at.lock()
    }

    /// Whether this scheduler knows no leader, or can't follow it.
    pub fn is_cut_off(&self) -> bool {
        self.handle.status().leader.is_none() || self.current_at().elapsed() >= STALENESS_MAX
    }

    /// Keeps [`Cluster::current_at`] recent. Never returns.
    pub async fn check_freshness(self) {
        loop {
            tokio::time::sleep(FRESHNESS_INTERVAL).await;
            if self.current_at().elapsed() >= FRESHNESS_INTERVAL {
                self.try_read_barrier().await;
            }
        }
    }

    /// Returns once this scheduler hasn't been known to be up to date for `limit`, counted from now
    /// at the earliest.
    pub async fn until_stale(self, limit: Duration) {
        let mut since = Instant::now();
        while since.elapsed() < limit {
            tokio::time::sleep_until(since + limit).await;
            since = self.current_at();
        }
    }

    async fn try_read_barrier(&self) -> Option<()> {
        let index = self.submitter.read_index().await?;
        timeout(ATTEMPT_TIMEOUT, self.handle.wait_applied(index)).await.ok()?;

        *self.current_at.lock() = Instant::now();
        Some(())
    }
}

/// Repeats a Raft proposal until a leader answers it or `deadline` passes. Once an attempt's
/// outcome is unknown, no later error may claim that nothing was changed.
async fn retry_proposal<F: Future<Output = Result<Reply, ProposeError>>>(
    deadline: Instant,
    mut attempt: impl FnMut() -> F,
) -> Result<Reply, ProposeError> {
    let mut unknown = false;
    loop {
        match attempt().await {
            Err(ProposeError::Unknown) => unknown = true,
            Err(ProposeError::NotLeader(_)) => {}
            Err(ProposeError::Overloaded) if unknown => {}
            done => return done,
        }

        if Instant::now() > deadline {
            return Err(if unknown { ProposeError::Unknown } else { ProposeError::NoLeader });
        }

        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Returns why a scheduler blocks the upgrade to a cluster version, or `None` if it doesn't.
pub fn upgrade_blocker(status: &VoterStatus, current: ClusterVersion) -> Option<String> {
    let id = status.id;
    if !status.reachable {
        return Some(format!("scheduler {id} is unreachable"));
    }

    let supported = ClusterVersion::from_number(status.cluster_version);
    let version = &status.version;
    (supported < current)
        .then(|| format!("scheduler {id} ({version}) supports cluster versions up to {supported}"))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[tokio::test]
    async fn overload_does_not_hide_an_unknown_outcome() {
        let outcome = |first| {
            let mut first = Some(first);
            let attempt =
                move || std::future::ready(Err(first.take().unwrap_or(ProposeError::Overloaded)));
            retry_proposal(Instant::now() + 2 * RETRY_DELAY, attempt)
        };
        assert_matches!(outcome(ProposeError::Unknown).await, Err(ProposeError::Unknown));
        assert_matches!(outcome(ProposeError::Overloaded).await, Err(ProposeError::Overloaded));
    }

    #[test]
    fn upgrade_blocker_names_outdated_scheduler() {
        let status = |reachable, version: &str, cluster_version| VoterStatus {
            id: 2,
            reachable,
            version: version.into(),
            cluster_version,
            ..VoterStatus::default()
        };
        let check = |status, expected: Option<&str>| {
            assert_eq!(upgrade_blocker(&status, ClusterVersion::V2).as_deref(), expected);
        };
        check(status(true, "0.2.0", 2), None);
        check(
            status(true, "0.2.0", 1),
            Some("scheduler 2 (0.2.0) supports cluster versions up to 1"),
        );

        check(status(false, "", 0), Some("scheduler 2 is unreachable"));
    }
}
