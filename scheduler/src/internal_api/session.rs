//! Sessions with node agents, served by the leader.
//!
//! An agent sends `Hello`, is registered in the Raft log, and receives `Welcome` and its full
//! assignment, then a diff for each change. A heartbeat is acknowledged only after a quorum has
//! confirmed this scheduler's leadership, later than the heartbeat's arrival.
//! [`dray_scheduler_core::liveness`] explains why this makes leases safe. The agent's reports are
//! proposed as commands.

mod admit;
mod attached;
mod reports;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use attached::{ActiveSession, Registration};
use dray_model::limits::{STATE_MESSAGE_BYTES_MAX, stored_bytes};
use dray_model::node::NodeInfo;
use dray_model::volume::StoredVolume;
use dray_model::{NodeName, VolumeDir};
use dray_pki::tls::Certificate;
use dray_proto::convert::ValidationError;
use dray_proto::internal as wire;
use dray_proto::messages::{AgentMessage, Hello, SchedulerMessage, Welcome};
use dray_proto::rpc::Streaming;
use dray_scheduler_core::apply::plan_record_volumes;
use dray_scheduler_core::state::HeldNode;
use dray_scheduler_core::{ClusterVersion, Command, Op, Reply, State};
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use wire::session_service_server::{self, SessionServiceServer};

use crate::access::auth;
use crate::api::error::refusal_status;
use crate::cluster::trust::Renewer;
use crate::cluster::{Cluster, NodeRejection, RpcResult};
use crate::nodes::session_registry::{SessionRegistry, SessionSignals};
use crate::nodes::transfers::ProgressTracker;
use crate::nodes::upgrade::{ProtocolRange, check_agent};
use crate::raft::host::RaftStatus;

/// Timeout for an agent's initial `Hello` message. Longer than the agent's `WELCOME_TIMEOUT`, after
/// which it has given up anyway.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connecting node agent is kept waiting for a Raft leader election to finish. Shorter
/// than the agent's own timeout.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
/// Maximum number of messages queued for a slow agent. About a minute of heartbeat acknowledgments,
/// which is far longer than a lease.
const SESSION_QUEUE_LEN: usize = 64;
/// Maximum size of a session message from an agent. Bounds what a malicious node makes the
/// scheduler buffer, and is far above a full node's status report.
const SESSION_MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum size of a node's description of itself, which is stored in the replicated state. As much
/// as any object's spec may take (`SPEC_BYTES_MAX`).
const NODE_INFO_BYTES_MAX: u64 = 256 << 10;

type Relay = AbortOnDropHandle<std::io::Result<()>>;

/// The `AgentSession` gRPC service, through which each node agent keeps a session with the Raft
/// leader.
#[derive(Debug, Clone)]
pub struct SessionService {
    pub cluster: Cluster,
    pub sessions: SessionRegistry,
    pub transfers: ProgressTracker,
    /// Each node's latest relay, which ends the one before.
    pub relays: Arc<Mutex<BTreeMap<NodeName, Relay>>>,
}

impl SessionService {
    /// Returns the tonic server for one call. During a hold, an agent sends its whole assignment.
    fn server(&self) -> SessionServiceServer<SessionService> {
        let is_on_hold = self.cluster.handle().view(|state| state.identity().is_on_hold());
        let limit = if is_on_hold { STATE_MESSAGE_BYTES_MAX } else { SESSION_MESSAGE_BYTES_MAX };
        SessionServiceServer::new(self.clone()).max_decoding_message_size(limit)
    }

    /// Fails unless this scheduler is the Raft leader. Waits briefly for an ongoing election, so
    /// that thousands of agents don't have to poll.
    async fn ensure_leader(&self) -> Result<(), Status> {
        let is_decided = |now: &RaftStatus| {
            now.is_leader || now.leader.is_some_and(|leader| leader != self.cluster.id())
        };
        let mut raft_status = self.cluster.handle().subscribe_status();

        // On timeout, the check below returns the error.
        let _ = timeout(ELECTION_WAIT, raft_status.wait_for(is_decided)).await;
        if self.cluster.handle().status().is_leader {
            Ok(())
        } else {
            Err(self.cluster.not_leader())
        }
    }

    /// Refuses another boot of a node while the known one is alive. The refused machine may be the
    /// original, with its tasks still running, so `cluster status` shows the refusal.
    fn check_not_cloned(&self, name: &NodeName, info: &NodeInfo) -> Result<(), Status> {
        let is_other_boot = self
            .cluster
            .handle()
            .view(|state| state.node(name).is_some_and(|node| node.info.boot_id != info.boot_id));
        if is_other_boot && self.sessions.is_connected(name) {
            self.cluster.record_rejection(name, Some(NodeRejection::Cloned));
            return Err(Status::unavailable(format!(
                "another machine is running as {name}; if this one is its clone, run `clusterctl \
                 leave` here"
            )));
        }
        Ok(())
    }

    /// Records what a node claims, if that is new. Fails if its key was revoked.
    async fn check_key_and_record_claims(
        &self,
        name: &NodeName,
        key: &str,
        info: &NodeInfo,
    ) -> Result<(), Status> {
        if let Some(change) =
            self.cluster.handle().view(|state| state.trust().plan_claim(name, key, info))
        {
            self.cluster.propose_as_leader(Op::ChangeTrust(change)).await?;
        }
        Ok(())
    }

    /// Registers a node in the Raft log and in the session registry.
    async fn register(
        &self,
        name: &NodeName,
        info: NodeInfo,
        protocol: ProtocolRange,
    ) -> Result<Attachment, Status> {
        let cluster_version = self.cluster.handle().view(State::cluster_version);
        check_agent(name, &protocol, cluster_version)?;
        let op = Op::RegisterNode { name: name.clone(), info: Box::new(info) };
        // The Raft host replaces the command's time of zero with the cluster's clock.
        let applied = self.cluster.propose_local(Command::new(0, op)).await?;
        let Reply::Session { session } = applied.result.map_err(refusal_status)? else {
            return Err(Status::internal("node registration did not return a session"));
        };

        self.cluster.handle().wait_applied(applied.index).await;
        let newest_protocol = *protocol.end();
        let Some(signals) = self.sessions.register(name, session, newest_protocol) else {
            return Err(self.cluster.not_leader());
        };

        let welcome = self.cluster.handle().view(|state| self.welcome(state, name));
        let welcome = welcome.ok_or_else(|| Status::aborted("the node has just been deleted"))?;
        Ok(Attachment { session, cluster_version, welcome, signals })
    }

    /// Records in the Raft log the volumes on a node's disk that the cluster state doesn't know.
    /// Must complete before the node's agent can report removing one of them.
    async fn record_unknown_volumes(
        &self,
        name: &NodeName,
        all: BTreeMap<VolumeDir, StoredVolume>,
    ) -> Result<(), Status> {
        if let Some(op) = self.cluster.handle().view(|state| plan_record_volumes(state, name, &all))
        {
            self.cluster.propose_as_leader(op).await?;
        }
        Ok(())
    }

    fn welcome(&self, state: &State, name: &NodeName) -> Option<Welcome> {
        let timing = self.sessions.timing();
        Some(Welcome {
            cluster_cidr: state.cidr(),
            overlay_ip: state.node(name)?.overlay_ip,
            heartbeat_ms: timing.heartbeat_ms,
            lease_ms: timing.lease_ms,
            position: state.identity().position(),
        })
    }
}

impl NamedService for SessionService {
    const NAME: &'static str = session_service_server::SERVICE_NAME;
}

impl Service<http::Request<Body>> for SessionService {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        self.server().call(request)
    }
}

/// The result of registering a node.
struct Attachment {
    session: u64,
    /// The cluster version, read just before the node was registered.
    cluster_version: ClusterVersion,
    welcome: Welcome,
    signals: SessionSignals,
}

impl session_service_server::SessionService for SessionService {
    type AttachStream = BoxStream<'static, Result<SchedulerMessage, Status>>;
    type RelayStream = BoxStream<'static, Result<wire::RelayedBytes, Status>>;

    async fn relay(
        &self,
        request: Request<Streaming<wire::RelayedBytes>>,
    ) -> RpcResult<Self::RelayStream> {
        let node = auth::node(&request)?;
        let leader = self.cluster.leader_address().ok_or_else(|| self.cluster.not_leader())?;
        let stream = TcpStream::connect(leader).await?;

        let (outgoing, responses) = mpsc::channel(1);
        let relay =
            tokio::spawn(dray_discovery::relay::copy(stream, request.into_inner(), outgoing));
        tracing::info!(%node, "relaying a connection to the leader");
        self.relays.lock().insert(node, AbortOnDropHandle::new(relay));

        Ok(Response::new(ReceiverStream::new(responses).map(Ok).boxed()))
    }

    /// Opens a node agent's session: checks its `Hello`, registers the node, and starts the
    /// session's loop, whose first message is `Welcome`.
    async fn attach(
        &self,
        request: Request<Streaming<AgentMessage>>,
    ) -> RpcResult<Self::AttachStream> {
        let certified_name = auth::node(&request)?;
        let certificate = Certificate::of_request(&request)?;
        let mut messages = request.into_inner();
        let Hello { name, mut info, protocol, oldest_protocol, seen, volumes, assignment } =
            *receive_hello(&mut messages).await?;
        if name != certified_name {
            return Err(auth::denied(format!(
                "the certificate of {certified_name} is not valid for node {name}"
            )));
        }

        // A scheduler of the previous release couldn't decode the field.
        if self.cluster.handle().view(State::cluster_version) < ClusterVersion::V2 {
            info.capabilities.host_user_addresses.clear();
        }

        let key_id = certificate.key.id();
        // A cluster that may have lost log entries is *on hold*. It admits no node, but collects
        // the nodes' assignments, and adopts them when it resumes. An agent sends its assignment
        // only then, so record that before the node is refused below, unless its key was revoked.
        if let Some(assignment) = assignment
            && self.cluster.handle().status().is_leader
        {
            self.check_key_and_record_claims(&name, &key_id, &info).await?;
            let report = HeldNode { info: info.clone(), assignment, volumes: volumes.clone() };
            self.record_held_node(&name, report).await?;
        }

        // Continue only as the leader, and only if the log has the last position that the agent has
        // `seen`.
        self.admit(&name, seen).await?;
        self.check_not_cloned(&name, &info)?;
        // A node's claims are the labels, capacity and addresses that it says it has.
        self.check_key_and_record_claims(&name, &key_id, &info).await?;

        let Attachment { session, cluster_version, welcome, signals } =
            self.register(&name, info, oldest_protocol..=protocol).await?;
        self.record_unknown_volumes(&name, volumes).await?;
        tracing::info!(node = %name, "agent attached");

        let (queue, responses) = mpsc::channel(SESSION_QUEUE_LEN);
        // This can't fail: the queue is empty and its receiver is still in scope.
        let _ = queue.try_send(Ok(SchedulerMessage::Welcome(welcome).into()));
        let registration = Registration { name, session, cluster_version };
        let mut attached =
            ActiveSession::new(registration, self.clone(), queue, Renewer::new(&certificate));
        tokio::spawn(async move { attached.run(&mut messages, signals).await });

        let responses =
            ReceiverStream::new(responses).map_ok(|message: Box<SchedulerMessage>| *message);
        Ok(Response::new(responses.boxed()))
    }
}

async fn receive_hello(messages: &mut Streaming<AgentMessage>) -> Result<Box<Hello>, Status> {
    let first = timeout(HELLO_TIMEOUT, messages.message()).await;
    let first = first.map_err(|_| {
        Status::deadline_exceeded("timed out waiting for the agent to describe its node")
    })??;
    match first {
        Some(AgentMessage::Hello(hello)) if stored_bytes(&hello.info) > NODE_INFO_BYTES_MAX => {
            Err(ValidationError::field("hello", format!("exceeds {NODE_INFO_BYTES_MAX} bytes"))
                .into())
        }
        Some(AgentMessage::Hello(hello)) => Ok(hello),
        Some(_) | None => Err(ValidationError::field("hello", "must be the first message").into()),
    }
}
