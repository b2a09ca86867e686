//! Blocks a task's network traffic, for example during a migration: while the *ingress block* is on, no
//! packet reaches the container, and none leaves it either.
//!
//! ```text
//!   on:  host end is a port of dray-void, which is down   (also the state of a new veth pair)
//!   off: host end is a port of dray0, and the task's MAC points at it
//! ```
//!
//! The block consists only of which bridge the host end is attached to, so it is kernel state: it survives
//! the agent and can be queried. It keeps a restored namespace that has no sockets yet from answering its
//! peers with a reset. A port of a bridge that is down also passes nothing to the node's own network stack,
//! which could otherwise respond to ARP and IPv6.

use std::net::Ipv4Addr;

use crate::address::{Mac, host_end_name};
use crate::bridge::{self, PortRole};
use crate::netlink::{Link, LinkError};
use crate::node::NodeNetwork;

/// Whether a task's network traffic is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IngressBlock {
    /// The task's network traffic is blocked in both directions.
    On,
    /// The task's network traffic flows normally.
    Off,
}

impl IngressBlock {
    /// Derives whether a task's traffic is blocked from the bridge that the host end of its veth pair is
    /// attached to. `bridge` is the interface index of `dray0`.
    pub(crate) fn of(host_end: &Link, bridge: u32) -> Self {
        if host_end.controller == Some(bridge) { Self::Off } else { Self::On }
    }
}

impl NodeNetwork {
    /// Blocks all network traffic to and from a task instance. Packets for it are dropped unless they are
    /// buffered ([`crate::packet_buffer`]).
    pub async fn block_ingress(&self, instance: &str) -> Result<(), LinkError> {
        let link = self.netlink().get(&host_end_name(instance)).await?;
        bridge::attach(self.netlink(), &link, self.void()).await
    }

    /// Unblocks a task instance's network traffic, and makes the bridge forward frames for the task's IP
    /// `address` to the instance's veth.
    pub async fn unblock_ingress(&self, instance: &str, address: Ipv4Addr) -> Result<(), LinkError> {
        self.cancel_relay(address).await;
        let link = self.netlink().get(&host_end_name(instance)).await?;
        bridge::attach(self.netlink(), &link, self.bridge()).await?;
        bridge::set_port(self.netlink(), &link, PortRole::Instance).await?;
        self.steer(Mac::of(address), link.index, &link.name).await
    }

    /// Returns whether a task instance's network traffic is blocked, or `None` if it has no veth pair.
    pub async fn ingress_block(&self, instance: &str) -> Result<Option<IngressBlock>, LinkError> {
        let link = self.netlink().find(&host_end_name(instance)).await?;
        Ok(link.map(|link| IngressBlock::of(&link, self.bridge())))
    }
}
