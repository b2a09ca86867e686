//! A node's container network, in the network namespace the agent runs in.
//!
//! ```text
//!            +--------------------- dray0 (bridge, node's overlay address) ---------------------+
//!            |                         |                          |                              |
//!     dv<hash> (instance)       dv<hash> (instance)        dray-vx (VXLAN)                 dray-hold
//!            |                         |                          |                              |
//!      eth0 in its netns         eth0 in its netns        other nodes' tunnels          dray-held: frames kept
//!                                                                                        for a frozen instance
//!     dray-void (bridge, always down): shielded host ends are its ports, so nothing reaches or leaves them
//!     dray-ask (port of dray0): what is sent to addresses that point nowhere
//! ```
//!
//! Nothing here learns. Which way a MAC lies is programmed from the cluster's state, so that no stale
//! guess can outlive a migration: [`forwarding`] owns the entries of remote tasks, [`shield`] those of
//! local ones, [`hold`] those of frozen ones. Of an address that nobody here has needed yet there is no entry: what is sent to it
//! comes to [`asked`], and waits there until somebody has found out where it is. Nothing is flooded to other nodes.
//!
//! This crate knows nothing of workloads, schedulers or migrations; it is told names, addresses and
//! peers. Each module plans in a pure function and acts in a short loop over the plan; every action
//! may be repeated.

pub mod address;
pub mod arp;
pub mod asked;
pub mod bridge;
pub mod encryption;
pub mod flows;
pub mod forwarding;
pub mod guard;
pub mod hold;
pub mod inside;
pub mod netlink;
pub mod netns;
pub mod node;
pub mod service;
pub mod shield;
mod sys;
mod tool;
pub mod veth;
pub mod vxlan;
pub mod wire;

pub use address::Mac;
pub use arp::AnnounceError;
pub use asked::{AskError, Asked, Question};
pub use encryption::{EncryptionError, ensure_encryption};
pub use flows::{Flow, FlowError};
pub use flows::{Published, Transport};
pub use guard::{GuardError, Rules, check_guard};
pub use hold::{HoldError, Incoming, Outgoing, Released};
pub use inside::SeverError;
pub use netlink::{LinkError, Netlink, add_own_address};
pub use netns::{NetNs, NetNsError};
pub use node::{MTU_MIN, NodeError, NodeNetwork, NodeSpec, overlay_mtu};
pub use service::{Service, ServiceError, Services};
pub use shield::Shield;
pub use sys::ping::let_ping;
pub use veth::{HostEnd, VethError, VethSpec};
pub use wire::Wire;
