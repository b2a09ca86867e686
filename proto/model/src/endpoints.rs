//! Endpoint locations: how a node learns from the schedulers which node hosts an IP.

use crate::catalog::CatalogChange;
use crate::cluster::LogPosition;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// A change to the set of addresses whose locations a node watches.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointSubscription {
    /// Addresses whose location the scheduler must send now, and again whenever it changes.
    pub subscribe: BTreeSet<Ipv4Addr>,
    /// Addresses that the node no longer needs updates for.
    pub unsubscribe: BTreeSet<Ipv4Addr>,
    /// The latest log position that the node knows. A scheduler whose log lacks it must not respond.
    pub seen: Option<LogPosition>,
    /// Whether a scheduler without a leader may respond, although its state may be stale.
    pub allow_stale: bool,
    /// Whether to also send the [`crate::catalog::Catalog`]. Read from the first message of a stream only.
    pub catalog: bool,
}

/// The current locations of subscribed addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointUpdate {
    /// Index of the last log entry that the update reflects.
    pub index: u64,
    /// The log position that the update was computed from.
    pub position: Option<LogPosition>,
    /// Maps each address to the underlay IP of the node that hosts it, or to `None` if no node does.
    pub nodes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
    pub catalog: Option<CatalogChange>,
}
