//! A node's container network, in the network namespace the agent runs in.
//!
//! ```text
//!          +------------ dray0 (bridge, node's overlay address) -------------+
//!          |                     |                     |                     |
//! dv<hash> (instance)   dv<hash> (instance)     dray-vx (VXLAN)          dray-hold
//!          |                     |                     |                     |
//!  eth0 in its netns     eth0 in its netns   other nodes' tunnels   dray-held: packet buffer
//!                                                                   for frozen instances
//!
//! dray-void (bridge, always down): blocked host ends are its ports, so nothing reaches or
//!                                  leaves them
//! dray-ask (port of dray0): receives frames for addresses without a forwarding entry
//! ```
//!
//! MAC learning is disabled. Forwarding entries are programmed from the cluster state, so that no
//! stale entry can outlive a migration: [`forwarding`] owns the entries of remote tasks,
//! [`ingress_block`] those of local ones, and [`packet_buffer`] those of frozen ones. Remote
//! entries are added on demand: a frame to an unknown address goes to [`miss`] and waits until the
//! endpoint has been looked up. Nothing is flooded to other nodes.
//!
//! This crate knows nothing about workloads, schedulers or migrations; callers pass in names,
//! addresses and peers. Each module plans in a pure function and applies the plan in a short loop.
//! Every action is idempotent.

pub mod address;
pub mod arp;
pub mod bridge;
pub mod container;
pub mod encryption;
pub mod firewall;
pub mod floating;
pub mod flows;
pub mod forwarding;
pub mod ingress_block;
pub mod miss;
mod netfilter;
pub mod netlink;
pub mod netns;
pub mod node;
pub mod packet_buffer;
pub mod probe;
pub mod service;
mod sets;
mod sys;
mod tool;
pub mod veth;
pub mod vxlan;
pub mod wire;

pub use address::Mac;
pub use arp::AnnounceError;
pub use container::AbortConnectionsError;
pub use encryption::{EncryptionError, ensure_encryption};
pub use firewall::{
    FILTERED_MARK, FirewallError, FirewallRules, FloatingIpRules, check_firewall_support,
};
pub use floating::machine_addresses;
pub use flows::{Flow, FlowError, PublishedPort, Transport};
pub use miss::connected_peers;
pub use miss::{EndpointMiss, MissError, MissListener};
pub use netlink::{LinkError, Netlink, add_loopback_address};
pub use netns::{NetNs, NetNsError};
pub use node::{MTU_MIN, NodeNetwork, NodeNetworkError, NodeSpec, overlay_mtu};
pub use packet_buffer::{IncomingBuffer, OutgoingBuffer, PacketBufferError, ReleaseStats};
pub use service::Service;
pub use veth::allow_ping;
pub use veth::{HostEnd, VethError, VethSpec};
pub use wire::VirtualSwitch;
