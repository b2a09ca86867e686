//! Blocks a task's network traffic, for example during a migration: while the *ingress block* is
//! on, no packet reaches the container, and none leaves it either.
//!
//! ```text
//!   on:  host end is a port of dray-void, which is down   (also the state of a new veth pair)
//!   off: host end is a port of dray0, and the task's MAC points at it
//! ```
//!
//! The block consists only of which bridge the host end is attached to, so it is kernel state: it
//! survives the agent and can be queried. It keeps a restored namespace that has no sockets yet
//! from answering its peers with a reset. A port of a bridge that is down also passes nothing to
//! the node's own network stack, which could otherwise respond to ARP and IPv6.

use std::net::Ipv4Addr;

use crate::address::{Mac, host_end_name};
use crate::bridge::{self, PortRole};
use crate::netlink::LinkError;
use crate::node::NodeNetwork;

impl NodeNetwork {
    /// Blocks all network traffic to and from a task instance. Packets for it are dropped unless
    /// they are buffered ([`crate::packet_buffer`]).
    ///
    /// # Errors
    /// Returns [`LinkError::Missing`] if the instance has no veth pair, and [`LinkError::Request`]
    /// if it can't be attached to `dray-void`.
    pub async fn block_ingress(&self, instance: &str) -> Result<(), LinkError> {
        let link = self.netlink.get(&host_end_name(instance)).await?;
        bridge::attach(&self.netlink, &link, self.links.void).await
    }

    /// Unblocks a task instance's network traffic, and makes the bridge forward frames for the
    /// task's IP `address` to the instance's veth.
    ///
    /// # Errors
    /// Returns [`LinkError::Missing`] if the instance has no veth pair. After another error, it may
    /// be unblocked without its forwarding entry, so repeat the call.
    pub async fn unblock_ingress(
        &self,
        instance: &str,
        address: Ipv4Addr,
    ) -> Result<(), LinkError> {
        self.cancel_relay(address).await;
        let link = self.netlink.get(&host_end_name(instance)).await?;
        bridge::attach(&self.netlink, &link, self.links.bridge).await?;
        bridge::set_port(&self.netlink, &link, PortRole::Instance).await?;
        self.steer(Mac::of(address), link.index, &link.name).await?;
        self.veth_changes.send_replace(());
        Ok(())
    }
}
