//! gRPC channels to node agents. Short calls share one connection per node. A stream whose pace a
//! user sets gets its own, because an unread stream holds a part of its connection's HTTP/2 window.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use dray_model::ids::NodeName;
use dray_pki::connect::{ChannelError, ExpectedPeer};
use dray_pki::tls::{Credentials, Peer};
use dray_proto::internal::node_image_service_client::NodeImageServiceClient;
use dray_proto::internal::peer_service_client::PeerServiceClient;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

/// Maximum size in bytes of a gRPC message to or from a node agent. Twice the agent's own
/// `MESSAGE_BYTES_MAX`, so that the agent's limit is the one that applies.
pub const AGENT_MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How much of an unread stream a scheduler buffers. Enough for 1 GB/s at a round trip of 1 ms.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
/// How long a connection may take to close by itself. Many round trips, so that the last messages
/// of a call arrive, yet a revoked user's command is killed soon.
const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// Cached gRPC channels to node agents, keyed by node name and address.
#[derive(Debug, Clone)]
pub struct AgentChannels {
    credentials: Credentials,
    channels: Arc<Mutex<BTreeMap<(NodeName, SocketAddr), Channel>>>,
}

impl AgentChannels {
    /// Creates an empty cache of gRPC channels to node agents, which connect with this scheduler's
    /// TLS credentials.
    pub fn new(credentials: Credentials) -> AgentChannels {
        AgentChannels { credentials, channels: Arc::default() }
    }

    /// Returns a `PeerService` client for the agent of `node` at `address`.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn peer_client(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<PeerServiceClient<Channel>, Status> {
        self.channel(node, address).map(peer)
    }

    /// Returns a `NodeImageService` client for the agent of `node` at `address`, with a connection
    /// of its own.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn images_client(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<NodeImageServiceClient<Channel>, Status> {
        Ok(NodeImageServiceClient::new(self.dedicated_channel(node, address)?)
            .max_decoding_message_size(AGENT_MESSAGE_BYTES_MAX))
    }

    /// Returns the cached channel to the agent of `node` at `address`, creating the channel if
    /// needed.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn channel(&self, node: &NodeName, address: SocketAddr) -> Result<Channel, Status> {
        let key = (node.clone(), address);
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&key) {
            return Ok(channel.clone());
        }
        let channel = self.dedicated_channel(node, address)?;
        Ok(channels.entry(key).or_insert(channel).clone())
    }

    /// Returns a channel for one stream. It connects on first use.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn dedicated_channel(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<Channel, Status> {
        self.channel_with(node, address, |endpoint| endpoint)
    }

    /// Like [`AgentChannels::dedicated_channel`], but the connection ends once `close` is canceled.
    /// Dropping a call isn't enough for that: hyper keeps a stream open for as long as its request
    /// waits for the agent to read.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn closable_channel(
        &self,
        node: &NodeName,
        address: SocketAddr,
        close: &CancellationToken,
    ) -> Result<Channel, Status> {
        self.channel_with(node, address, |endpoint| endpoint.executor(UntilClosed(close.clone())))
    }

    fn channel_with(
        &self,
        node: &NodeName,
        address: SocketAddr,
        settings: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, Status> {
        let expected_peer = ExpectedPeer::Exactly(Peer::Node(node.clone()));
        self.credentials
            .channel_with(&address.to_string(), expected_peer, |endpoint| {
                settings(endpoint.initial_stream_window_size(STREAM_WINDOW_BYTES))
            })
            .map_err(|error| channel_failure(node, &error))
    }

    /// Like [`AgentChannels::peer_client`], with a connection of its own.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn stream_client(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<PeerServiceClient<Channel>, Status> {
        self.dedicated_channel(node, address).map(peer)
    }

    /// Like [`AgentChannels::stream_client`], for sending enough data to fill a slow link.
    ///
    /// # Errors
    /// Fails if the TLS certificates are invalid.
    pub fn upload_client(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<PeerServiceClient<Channel>, Status> {
        let expected_peer = ExpectedPeer::Exactly(Peer::Node(node.clone()));
        let channel = self.credentials.bulk_channel_to(&address.to_string(), expected_peer);
        channel.map(peer).map_err(|error| channel_failure(node, &error))
    }
}

/// Runs the tasks of one connection, and drops them [`CLOSE_GRACE`] after its token is canceled.
struct UntilClosed(CancellationToken);

impl hyper::rt::Executor<BoxFuture<'static, ()>> for UntilClosed {
    fn execute(&self, task: BoxFuture<'static, ()>) {
        let close = self.0.clone();
        let closed = async move {
            close.cancelled().await;
            tokio::time::sleep(CLOSE_GRACE).await;
        };

        tokio::spawn(async move {
            // Cancel safe: dropping the connection's tasks closes its socket.
            tokio::select! {
                () = task => {}
                () = closed => {}
            }
        });
    }
}

/// Wraps a channel to an agent in a `PeerService` client.
pub fn peer(channel: Channel) -> PeerServiceClient<Channel> {
    PeerServiceClient::new(channel)
        .max_decoding_message_size(AGENT_MESSAGE_BYTES_MAX)
        .max_encoding_message_size(AGENT_MESSAGE_BYTES_MAX)
}

fn channel_failure(node: &NodeName, error: &ChannelError) -> Status {
    Status::internal(format!("failed to create a channel to the agent on {node}: {error}"))
}
