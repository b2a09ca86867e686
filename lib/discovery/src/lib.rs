//! Leader discovery: finds the leading scheduler, and opens an agent session with it.
//!
//! Thousands of agents search at the same time after a leader is lost. Each agent therefore reuses
//! its connections until it finds the leader, and backs off exponentially while there is none.

#![forbid(unsafe_code)]

pub mod relay;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use dray_model::Backoff;
use dray_model::limits::STATE_MESSAGE_BYTES_MAX;
use dray_pki::connect::{ChannelError, ExpectedPeer};
use dray_pki::tls::Credentials;
use dray_proto::internal::session_service_client::SessionServiceClient;
use dray_proto::messages::{AgentMessage, Hello, SchedulerMessage};
use dray_proto::rpc::Streaming;
use dray_proto::status::{Reason, cause, is_distrust, leader_hint};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// The delays between connection attempts. Short at first, for an election, and at most a default
/// heartbeat interval, so that many attempts fit into a lease.
const CONNECT_BACKOFF: Backoff =
    Backoff::doubling(Duration::from_millis(50), Duration::from_secs(1));

/// Maximum number of redirects that one search follows. Around an election, schedulers may name
/// each other as the leader. This is enough to visit all of five.
const REDIRECTS_MAX: u32 = 4;

/// Capacity of the queue of outgoing messages to the scheduler. About a minute of heartbeats, which
/// is far longer than a lease.
const SEND_QUEUE_CAPACITY: usize = 64;

/// An open session between a node's agent and the leader.
#[derive(Debug)]
pub struct LeaderSession {
    /// The leader's address.
    pub scheduler: String,
    /// Sends messages to the leader.
    pub sender: mpsc::Sender<AgentMessage>,
    /// Messages from the leader. The first is a `Welcome`.
    pub receiver: Streaming<SchedulerMessage>,
}

/// Failure to open a session with the leader.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// The scheduler's address is malformed.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The scheduler at this address did not respond in time.
    #[error("timed out waiting for scheduler {0}")]
    Timeout(String),
    /// The scheduler refused to open a session with this node.
    #[error(
        "failed to open a session with scheduler {scheduler}: {} ({:?})",
        .status.message(),
        .status.code()
    )]
    Refused {
        /// The scheduler's address.
        scheduler: String,
        /// The gRPC status that the scheduler returned. Its message gives the reason.
        status: Status,
    },
}

impl DiscoveryError {
    fn redirect(&self) -> Option<&str> {
        let DiscoveryError::Refused { scheduler, status } = self else { return None };
        leader_hint(status).filter(|leader| leader != scheduler)
    }

    fn is_unreachable(&self) -> bool {
        match self {
            DiscoveryError::Channel(_) => false,
            DiscoveryError::Timeout(_) => true,
            // A status that a scheduler has sent has no source.
            DiscoveryError::Refused { status, .. } => std::error::Error::source(status).is_some(),
        }
    }

    /// Whether the cluster is on hold, and so wants the node's assignment.
    pub fn is_on_hold(&self) -> bool {
        matches!(
            self,
            DiscoveryError::Refused { status, .. }
                if Reason::of(status) == Some(Reason::ClusterOnHold)
        )
    }

    /// Whether the `Hello` was too large. It may have a large assignment only during a hold.
    pub fn is_too_large(&self) -> bool {
        matches!(
            self,
            DiscoveryError::Refused { status, .. } if status.code() == tonic::Code::OutOfRange
        )
    }

    /// The scheduler's message, if it refused the agent for a reason that only an operator can fix.
    pub fn permanent_refusal(&self) -> Option<String> {
        use Reason::{AgentVersion, ClusterOnHold, LogMismatch, NodeNotApproved};

        let DiscoveryError::Refused { status, .. } = self else { return None };
        if matches!(
            Reason::of(status),
            Some(AgentVersion | LogMismatch | ClusterOnHold | NodeNotApproved)
        ) {
            return Some(status.message().into());
        }

        let cause = cause(status);
        is_distrust(&cause).then(|| {
            format!(
                "{cause}; if the node was revoked or is in another cluster, add it again with \
                 `clusterctl node add --name`; after a restore, check that the scheduler has the \
                 newest cluster key"
            )
        })
    }
}

/// Finds the leader whenever an agent needs a new session. Lives as long as the agent.
#[derive(Debug)]
pub struct LeaderDiscovery {
    credentials: Credentials,
    settings: fn(Endpoint) -> Endpoint,
    schedulers: Vec<SocketAddr>,
    /// Index of the next scheduler to try.
    next: usize,
    /// Number of failed attempts since the leader was last found.
    failures: u32,
    channels: BTreeMap<String, Channel>,
}

impl LeaderDiscovery {
    /// Creates a leader discovery that tries `schedulers` in turn, starting at index `first`.
    /// `settings` configures each connection.
    pub fn new(
        credentials: Credentials,
        schedulers: &[SocketAddr],
        first: usize,
        settings: fn(Endpoint) -> Endpoint,
    ) -> LeaderDiscovery {
        let schedulers = schedulers.to_vec();

        LeaderDiscovery {
            credentials,
            settings,
            schedulers,
            next: first,
            failures: 0,
            channels: BTreeMap::new(),
        }
    }

    /// Replaces the schedulers to try. The list must not be empty.
    pub fn set_schedulers(&mut self, schedulers: Vec<SocketAddr>) {
        self.schedulers = schedulers;
    }

    /// Requests a session from the next scheduler, and follows a few redirects to the leader,
    /// through that scheduler if need be. The timeout applies to each attempt.
    ///
    /// # Errors
    /// Fails if the last scheduler tried refused or timed out. Call [`LeaderDiscovery::back_off`]
    /// before retrying.
    pub async fn attach(
        &mut self,
        hello: Hello,
        attempt_timeout: Duration,
    ) -> Result<LeaderSession, DiscoveryError> {
        let mut scheduler = self.schedulers[self.next % self.schedulers.len()].to_string();
        // The channel to the scheduler that has redirected this node, once one has.
        let mut follower = None;
        let mut redirects = 0;
        loop {
            let channel = self.cached_channel(&scheduler)?;
            let mut attached =
                request_session(&scheduler, channel.clone(), &hello, attempt_timeout).await;
            // This node may be cut off from the leader while the follower isn't. So if the leader
            // is unreachable, try again through a local address that the follower relays to the
            // leader.
            if attached.as_ref().is_err_and(DiscoveryError::is_unreachable)
                && let Some(follower) = follower
                && let Ok(relay_address) = relay::open(follower).await
            {
                let relayed = self.new_channel(&relay_address.to_string())?;
                attached = request_session(&scheduler, relayed, &hello, attempt_timeout).await;
            }

            let error = match attached {
                Ok(session) => {
                    self.on_leader_found(&scheduler);
                    return Ok(session);
                }
                Err(error) => error,
            };
            match error.redirect() {
                Some(leader) if redirects < REDIRECTS_MAX => scheduler = leader.into(),
                Some(_) | None => return Err(error),
            }
            follower = Some(channel);
            redirects += 1;
        }
    }

    fn cached_channel(&mut self, address: &str) -> Result<Channel, ChannelError> {
        if let Some(channel) = self.channels.get(address) {
            return Ok(channel.clone());
        }

        let channel = self.new_channel(address)?;
        self.channels.insert(address.into(), channel.clone());
        Ok(channel)
    }

    fn new_channel(&self, address: &str) -> Result<Channel, ChannelError> {
        self.credentials.channel_with(address, ExpectedPeer::AnyScheduler, self.settings)
    }

    /// Resets the back-off once the leader is found, and closes the connections to all other
    /// schedulers.
    fn on_leader_found(&mut self, leader: &str) {
        self.failures = 0;
        // When the session ends, another scheduler is asked first.
        self.next =
            self.schedulers.iter().position(|one| one.to_string() == leader).unwrap_or(self.next);
        self.channels.retain(|address, _| address == leader);
    }

    /// Advances to the next scheduler after a failed attempt, and sleeps with exponential back-off.
    pub async fn back_off(&mut self) {
        self.next += 1;
        tokio::time::sleep(CONNECT_BACKOFF.delay(self.failures)).await;
        self.failures = self.failures.saturating_add(1);
    }
}

/// Opens a session stream to one scheduler, with `hello` as its first message.
async fn request_session(
    scheduler: &str,
    channel: Channel,
    hello: &Hello,
    limit: Duration,
) -> Result<LeaderSession, DiscoveryError> {
    let scheduler = scheduler.to_owned();
    let mut client =
        SessionServiceClient::new(channel).max_decoding_message_size(STATE_MESSAGE_BYTES_MAX);
    let (sender, outgoing) = mpsc::channel(SEND_QUEUE_CAPACITY);
    // Cannot fail: the queue is empty and its receiver is still in scope.
    let _ = sender.try_send(AgentMessage::Hello(Box::new(hello.clone())));

    match timeout(limit, client.attach(ReceiverStream::new(outgoing))).await {
        Ok(Ok(response)) => {
            Ok(LeaderSession { scheduler, sender, receiver: response.into_inner() })
        }
        Ok(Err(status)) => Err(DiscoveryError::Refused { scheduler, status }),
        Err(_) => Err(DiscoveryError::Timeout(scheduler)),
    }
}
