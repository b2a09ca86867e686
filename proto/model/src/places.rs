//! Where addresses are: what nodes ask of the schedulers, and what they are told.

use crate::catalog::CatalogChange;
use crate::cluster::LogPosition;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// What a node wants to know from now on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wish {
    /// Addresses that it wants to be told now, and whenever their node changes.
    pub follow: BTreeSet<Ipv4Addr>,
    /// Addresses that it needs no more.
    pub leave: BTreeSet<Ipv4Addr>,
    /// The latest position that the node knows. A scheduler whose log lacks it must not answer.
    pub seen: Option<LogPosition>,
    /// Whether a scheduler without a leader may answer, too. Its answers may be old.
    pub accept_old: bool,
    /// Whether it wants to be told the [`crate::catalog::Catalog`], too. Only the first wish of a stream says it.
    pub catalog: bool,
}

/// The nodes that have some addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Places {
    /// The last entry of the log that is taken into account.
    pub index: u64,
    /// The position of the log that this was computed from.
    pub position: Option<LogPosition>,
    /// By address, the underlay address of the node that has it; `None`: nobody has it.
    pub nodes: BTreeMap<Ipv4Addr, Option<Ipv4Addr>>,
    /// What has changed in the catalog.
    pub catalog: Option<CatalogChange>,
}
