//! Channels to the nodes' agents, made when first used and kept.

use dray_model::ids::NodeName;
use dray_proto::connect::Whom;
use dray_proto::tls::{Credentials, Peer};
use dray_proto::v1::node_images_client::NodeImagesClient;
use dray_proto::v1::peer_client::PeerClient;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use tonic::Status;
use tonic::transport::Channel;

/// Largest message to or from an agent.
pub const MESSAGE_MAX: usize = 16 << 20;

/// Channels to the nodes' agents.
#[derive(Debug, Clone)]
pub struct Agents {
    credentials: Credentials,
    channels: Arc<Mutex<BTreeMap<(NodeName, SocketAddr), Channel>>>,
}

impl Agents {
    /// No channel is there yet. The credentials are this scheduler's.
    pub fn new(credentials: Credentials) -> Agents {
        Agents { credentials, channels: Arc::default() }
    }

    /// A client of a node's agent, which serves at an address.
    ///
    /// # Errors
    /// The certificates can't be used.
    pub fn of(&self, node: &NodeName, address: SocketAddr) -> Result<PeerClient<Channel>, Status> {
        self.channel(node, address).map(peer)
    }

    /// A client for the images of a node's agent.
    ///
    /// # Errors
    /// The certificates can't be used.
    pub fn images_of(
        &self,
        node: &NodeName,
        address: SocketAddr,
    ) -> Result<NodeImagesClient<Channel>, Status> {
        Ok(NodeImagesClient::new(self.channel(node, address)?).max_decoding_message_size(MESSAGE_MAX))
    }

    /// The channel to a node's agent, which serves at an address.
    ///
    /// # Errors
    /// The certificates can't be used.
    pub fn channel(&self, node: &NodeName, address: SocketAddr) -> Result<Channel, Status> {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        let channel = match channels.get(&(node.clone(), address)) {
            Some(channel) => channel.clone(),
            None => {
                let whom = Whom::Exactly(Peer::Node(node.clone()));
                let channel = self.credentials.channel_to(&address.to_string(), whom);
                let channel = channel.map_err(|e| Status::internal(format!("agent of {node}: {e}")))?;
                channels.insert((node.clone(), address), channel.clone());
                channel
            }
        };
        Ok(channel)
    }
}

/// A client of the service `Peer` on a channel to an agent.
pub fn peer(channel: Channel) -> PeerClient<Channel> {
    PeerClient::new(channel).max_decoding_message_size(MESSAGE_MAX).max_encoding_message_size(MESSAGE_MAX)
}
