//! The addresses of the other schedulers, and gRPC channels to them.
//!
//! The Raft log has every member's address, but changing it takes a quorum, and a lagging scheduler
//! doesn't know the newest members. So schedulers also announce their addresses to each other, and
//! an announcement takes precedence.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use dray_pki::connect::{ChannelError, ExpectedPeer};
use dray_pki::tls::{Credentials, Peer};
use dray_scheduler_core::membership::Members;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::transport::Channel;

/// Where the other schedulers are. Cheap to clone, and never waits for the Raft thread.
#[derive(Debug, Clone)]
pub struct Peers {
    pub(crate) credentials: Credentials,
    /// The runtime for traffic between schedulers.
    runtime: Handle,
    directory: Arc<Mutex<Directory>>,
}

#[derive(Debug, Default)]
struct Directory {
    members: Members,
    announced: BTreeMap<u64, SocketAddr>,
    channels: BTreeMap<u64, (SocketAddr, Channel)>,
}

impl Directory {
    fn address(&self, id: u64) -> Option<SocketAddr> {
        self.announced.get(&id).copied().or_else(|| Some(self.members.current().get(&id)?.address))
    }
}

impl Peers {
    pub fn new(credentials: Credentials, runtime: Handle) -> Peers {
        Peers { credentials, runtime, directory: Arc::default() }
    }

    pub(super) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Returns the membership in this scheduler's persisted state.
    pub fn members(&self) -> Members {
        self.directory.lock().members.clone()
    }

    pub(super) fn set_members(&self, members: &Members) {
        let mut directory = self.directory.lock();
        if directory.members != *members {
            directory.members = members.clone();
        }
    }

    pub fn is_removed(&self, id: u64) -> bool {
        self.directory.lock().members.removed().contains(&id)
    }

    /// Records that scheduler `id` has been found at `address`.
    pub fn announce(&self, id: u64, address: SocketAddr) {
        self.directory.lock().announced.insert(id, address);
    }

    pub fn address(&self, id: u64) -> Option<SocketAddr> {
        self.directory.lock().address(id)
    }

    /// Returns the channel to scheduler `id`, or `None` if its address is unknown.
    pub fn channel(&self, id: u64) -> Option<Channel> {
        let mut directory = self.directory.lock();
        let address = directory.address(id)?;
        if directory.channels.get(&id).is_none_or(|(connected, _)| *connected != address) {
            let channel = self.connect(address, ExpectedPeer::Exactly(Peer::Scheduler(id))).ok()?;
            directory.channels.insert(id, (address, channel));
        }
        directory.channels.get(&id).map(|(_, channel)| channel.clone())
    }

    /// Creates a channel to a scheduler that need not be a member.
    ///
    /// # Errors
    /// Fails if this scheduler's certificates are malformed.
    pub fn connect(
        &self,
        address: SocketAddr,
        expected: ExpectedPeer,
    ) -> Result<Channel, ChannelError> {
        let _entered = self.runtime.enter();
        self.credentials.channel_to(&address.to_string(), expected)
    }
}
