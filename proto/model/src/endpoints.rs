//! Endpoint locations: how a node learns from the schedulers which node hosts an IP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::catalog::CatalogChange;
use crate::cluster::LogPosition;

/// A change to the set of IP addresses for which a node wants to be told the hosting node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointSubscription {
    /// IP addresses whose hosting node the scheduler must report now, and again whenever it
    /// changes.
    pub subscribe: BTreeSet<Ipv4Addr>,
    /// IP addresses whose hosting node the subscriber no longer needs updates for.
    pub unsubscribe: BTreeSet<Ipv4Addr>,
    /// The latest Raft log position that the node knows. A scheduler whose log lacks it must not
    /// respond. Read from the first message of a stream only.
    pub seen: Option<LogPosition>,
    /// Whether a scheduler without a leader may respond, although its state may be stale. Read from
    /// the first message of a stream only.
    pub allow_stale: bool,
    /// Whether to also send the [`crate::catalog::Catalog`]. Read from the first message of a
    /// stream only.
    pub catalog: bool,
}

/// Which node currently hosts each of the IP addresses that a node has subscribed to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointUpdate {
    /// Index of the last Raft log entry that this update reflects. A node also gets routes in its
    /// assignment, whose generation is a log index too. The larger index is the more recent.
    pub index: u64,
    /// The Raft log position that this update was computed from.
    pub position: Option<LogPosition>,
    /// Maps each address to the underlay IP of the node that hosts it, or to `None` if no node
    /// does.
    pub nodes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
    pub catalog: Option<CatalogChange>,
}
