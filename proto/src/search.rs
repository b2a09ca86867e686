//! Looks for the leading scheduler, as an agent does when it has lost it, and begins a session there.
//!
//! Thousands of agents look at the same time. So a connection that one has made is used again until the leader is found, and while
//! there is none, each asks less and less often.

use crate::connect::{ChannelError, Whom};
use crate::status::leader_hint;
use crate::tls::Credentials;
use crate::v1::agent_message::Message;
use crate::v1::agent_session_client::AgentSessionClient;
use crate::v1::{AgentMessage, Hello, SchedulerMessage};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Status, Streaming};

/// The shortest and the longest pause between two questions.
const PAUSES: [Duration; 2] = [Duration::from_millis(50), Duration::from_secs(1)];

/// Largest message from a scheduler: a node's whole assignment.
const MESSAGE_MAX: usize = 64 << 20;
/// Messages to the scheduler that may wait.
const QUEUE: usize = 64;

/// A session that the leader has begun with a node.
#[derive(Debug)]
pub struct Attached {
    /// The leader's address.
    pub scheduler: String,
    /// What the agent says.
    pub say: mpsc::Sender<AgentMessage>,
    /// What it hears; first comes a welcome.
    pub hear: Streaming<SchedulerMessage>,
}

/// Why there is no session.
#[derive(Debug, thiserror::Error)]
pub enum SearchError {
    /// The scheduler's address or the certificates can't be used.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// The scheduler at this address didn't answer in time.
    #[error("{0} doesn't answer")]
    Silent(String),
    /// The scheduler refused to begin a session with this node.
    #[error("{scheduler}: {}: {}", .status.code(), .status.message())]
    Refused {
        /// The scheduler's address.
        scheduler: String,
        /// The gRPC status with which the scheduler refused the session. Its message says why.
        status: Status,
    },
}

impl SearchError {
    /// The scheduler's message, if it refused the agent for a reason that only an operator can remove.
    pub fn lasting_refusal(&self) -> Option<&str> {
        let SearchError::Refused { status, .. } = self else { return None };
        let reason = crate::status::details(status).reason;
        matches!(reason.as_str(), "AgentTooOld" | "AgentTooNew" | "LogMismatch" | "ClusterOnHold")
            .then(|| status.message())
    }
}

/// One search after the other, for as long as an agent runs.
#[derive(Debug)]
pub struct Search {
    credentials: Credentials,
    settings: fn(Endpoint) -> Endpoint,
    schedulers: Vec<SocketAddr>,
    /// Which of them is asked next.
    next: usize,
    /// Whom a scheduler has named as the leader.
    named: Option<String>,
    pause: Duration,
    channels: BTreeMap<String, Channel>,
}

impl Search {
    /// Asks these schedulers, beginning with the one of this number, over connections with these settings.
    pub fn new(
        credentials: Credentials,
        schedulers: &[SocketAddr],
        first: usize,
        settings: fn(Endpoint) -> Endpoint,
    ) -> Search {
        let schedulers = schedulers.to_vec();
        let (named, channels) = (None, BTreeMap::new());
        Search { credentials, settings, schedulers, next: first, named, pause: PAUSES[0], channels }
    }

    /// Asks one scheduler for a session, and if it names the leader, that one; each may take so long to answer.
    ///
    /// # Errors
    /// The last one that was asked is of no use: [`Search::pause`] before the next.
    pub async fn attach(&mut self, hello: Hello, patience: Duration) -> Result<Attached, SearchError> {
        loop {
            let (scheduler, channel) = self.whom_to_ask()?;
            let mut client = AgentSessionClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
            let (say, said) = mpsc::channel(QUEUE);
            // The queue is empty, and its other end is right here.
            let _ = say.try_send(AgentMessage { message: Some(Message::Hello(hello.clone())) });
            let status = match timeout(patience, client.attach(ReceiverStream::new(said))).await {
                Ok(Ok(answer)) => {
                    self.found(&scheduler);
                    return Ok(Attached { scheduler, say, hear: answer.into_inner() });
                }
                Ok(Err(status)) => status,
                Err(_) => return Err(SearchError::Silent(scheduler)),
            };
            match leader_hint(&status) {
                Some(leader) if leader != scheduler => self.named = Some(leader.into()),
                _ => return Err(SearchError::Refused { scheduler, status }),
            }
        }
    }

    /// The scheduler to ask now, and how to reach it.
    fn whom_to_ask(&mut self) -> Result<(String, Channel), ChannelError> {
        let next = || self.schedulers[self.next % self.schedulers.len()].to_string();
        let address = self.named.take().unwrap_or_else(next);
        if let Some(channel) = self.channels.get(&address) {
            return Ok((address, channel.clone()));
        }
        let channel = self.credentials.channel_with(&address, Whom::AnyScheduler, self.settings)?;
        self.channels.insert(address.clone(), channel.clone());
        Ok((address, channel))
    }

    /// The one that was asked leads. Connections to others are closed.
    fn found(&mut self, leader: &str) {
        self.pause = PAUSES[0];
        self.channels.retain(|address, _| address == leader);
    }

    /// The one that was asked is of no use. Waits a while before the next.
    pub async fn pause(&mut self) {
        self.next += 1;
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSES[1]);
    }
}
