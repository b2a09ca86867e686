//! Sessions with the nodes' agents, served by the leader.
//!
//! An agent says hello, is registered in the log, and gets a welcome and its
//! full assignment; then a diff whenever that changes. Its heartbeats are
//! acknowledged only after a majority confirmed, later than the heartbeat's
//! arrival, that this scheduler leads: see [`scheduler_core::liveness`] for
//! why that makes leases safe. Its reports become commands.

mod admit;
mod attached;
mod reports;

use crate::api::error::of_refusal;
use crate::auth;
use crate::cluster::Cluster;
use crate::contacts::{Calls, Contacts};
use crate::raft::host::Standing;
use crate::transfers::Transfers;
use crate::upgrade::{Protocols, check_agent};
use attached::Attached;
use dray_model::NodeName;
use dray_model::node::About;
use dray_model::volume::StoredVolume;
use dray_proto::convert::Invalid;
use dray_proto::status::not_leader;
use dray_proto::v1 as wire;
use prost::Message as _;
use scheduler_core::apply::plan_record_volumes;
use scheduler_core::{Command, Level, Op, Reply, State};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use wire::agent_message::Message::Hello;
use wire::agent_session_server::{AgentSession, AgentSessionServer};
use wire::scheduler_message::Message;

/// How long an agent may take to say hello.
const HELLO: Duration = Duration::from_secs(5);
/// How long an agent waits for a leader that isn't elected yet. Shorter than agents have patience.
const ELECTION: Duration = Duration::from_secs(2);
/// Messages that may wait for a slow agent.
const QUEUE: usize = 64;
/// Largest message from an agent.
const MESSAGE_MAX: usize = 8 << 20;
/// How much an agent may say of its node. All of it goes into the replicated state.
const HELLO_BYTES_MAX: usize = 256 << 10;

/// Serves the nodes' agents.
#[derive(Debug, Clone)]
pub struct Sessions {
    cluster: Cluster,
    contacts: Contacts,
    transfers: Transfers,
}

impl Sessions {
    /// The gRPC service.
    pub fn server(
        cluster: Cluster,
        contacts: Contacts,
        transfers: Transfers,
    ) -> AgentSessionServer<Sessions> {
        AgentSessionServer::new(Sessions { cluster, contacts, transfers })
            .max_decoding_message_size(MESSAGE_MAX)
    }

    /// While there is no leader it waits for one, so that thousands of agents needn't ask again and again.
    async fn check_leads(&self) -> Result<(), Status> {
        let is_decided =
            |now: &Standing| now.leads || now.leader.is_some_and(|leader| leader != self.cluster.id());
        let mut standing = self.cluster.handle().subscribe_standing();
        // If nobody is elected, it says so below.
        let _ = timeout(ELECTION, standing.wait_for(is_decided)).await;
        if self.cluster.handle().standing().leads {
            Ok(())
        } else {
            Err(not_leader(self.cluster.leader_address().as_deref()))
        }
    }

    /// Registers a node, in the log and among those that are heard from.
    async fn register(
        &self,
        name: &NodeName,
        about: About,
        protocol: Protocols,
    ) -> Result<Attachment, Status> {
        let level = self.cluster.handle().view(State::level);
        check_agent(name, &protocol, level)?;
        let op = Op::RegisterNode { name: name.clone(), about: Box::new(about) };
        let applied = self.cluster.propose_here(Command::new(0, op)).await?;
        let Reply::Session { session } = applied.result.map_err(of_refusal)? else {
            return Err(Status::internal("a registration began no session"));
        };
        self.cluster.handle().wait_applied(applied.index).await;
        let leader = || not_leader(self.cluster.leader_address().as_deref());
        let calls = self.contacts.registered(name, session, *protocol.end()).ok_or_else(leader)?;
        let welcome = self.cluster.handle().view(|state| self.welcome(state, name));
        Ok(Attachment { session, level, welcome, calls })
    }

    /// This must be over before the agent can report that it has removed one of these volumes.
    async fn record_unknown_volumes(
        &self,
        name: &NodeName,
        all: BTreeMap<String, wire::VolumeOnDisk>,
    ) -> Result<(), Status> {
        let all = all
            .into_iter()
            .filter_map(|(dir, wire::VolumeOnDisk { size_bytes, modified_ms })| {
                Some((dir.parse().ok()?, StoredVolume { size_bytes, modified_ms }))
            })
            .collect();
        if let Some(op) = self.cluster.handle().view(|state| plan_record_volumes(state, name, &all)) {
            self.cluster.propose_here(Command::new(0, op)).await?.result.map_err(of_refusal)?;
        }
        Ok(())
    }

    fn welcome(&self, state: &State, name: &NodeName) -> wire::Welcome {
        let timing = self.contacts.timing();
        wire::Welcome {
            cluster_cidr: state.cidr().to_string(),
            overlay_ip: state.node(name).map(|node| node.overlay_ip.to_string()).unwrap_or_default(),
            heartbeat_ms: timing.heartbeat_ms,
            lease_ms: timing.lease_ms,
            position: state.identity().position().map(Into::into),
        }
    }
}

/// What a registration gives.
struct Attachment {
    session: u64,
    /// The cluster's at that time, or an earlier one.
    level: Level,
    welcome: wire::Welcome,
    calls: Calls,
}

#[tonic::async_trait]
impl AgentSession for Sessions {
    type AttachStream = ReceiverStream<Result<wire::SchedulerMessage, Status>>;

    async fn attach(
        &self,
        request: Request<Streaming<wire::AgentMessage>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        let holder = auth::node(&request)?;
        let mut messages = request.into_inner();
        let mut hello = hello(&mut messages).await?;
        let volumes = std::mem::take(&mut hello.volumes);
        let (protocol, seen) = (hello.oldest_protocol..=hello.protocol, hello.seen.map(Into::into));
        let (name, about) = hello.try_into()?;
        if name != holder {
            return Err(auth::denied(format!("{holder}'s certificate can't speak for {name}")));
        }
        self.admit(&name, seen).await?;
        let Attachment { session, level, welcome, calls } = self.register(&name, about, protocol).await?;
        self.record_unknown_volumes(&name, volumes).await?;
        tracing::info!(node = %name, "agent attached");
        let (queue, answers) = mpsc::channel(QUEUE);
        let welcome = wire::SchedulerMessage { message: Some(Message::Welcome(welcome)) };
        // The queue is empty, and its other end is right here.
        let _ = queue.try_send(Ok(welcome));
        let attached = Attached::new((name, session, level), self.clone(), queue);
        tokio::spawn(attached.run(messages, calls));
        Ok(Response::new(ReceiverStream::new(answers)))
    }
}

async fn hello(messages: &mut Streaming<wire::AgentMessage>) -> Result<wire::Hello, Status> {
    let first = timeout(HELLO, messages.message()).await;
    let first = first.map_err(|_| Status::deadline_exceeded("the agent said nothing"))??;
    match first.and_then(|first| first.message) {
        Some(Hello(hello)) if hello.encoded_len() > HELLO_BYTES_MAX => {
            Err(Invalid::field("hello", format!("is longer than {HELLO_BYTES_MAX} bytes")).into())
        }
        Some(Hello(hello)) => Ok(hello),
        Some(_) | None => Err(Invalid::field("hello", "must come first").into()),
    }
}
