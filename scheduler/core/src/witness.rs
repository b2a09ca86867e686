//! Witness nodes, which a node agent queries before it renews its own tasks' leases while there is
//! no Raft leader.
//!
//! An agent that has lost contact with the leader asks other nodes whether they have too, before
//! its lease expires (see [`crate::liveness`] for the safety argument). Asking all nodes would cost
//! O(n²) messages in a large cluster, so each node asks only a **witness set** of up to
//! [`WITNESS_COUNT`] nodes.
//!
//! The witness set changes when a member is lost or deleted, or when nodes join. A node may use an
//! older set until it has acknowledged a newer one, so older sets are kept until all nodes have
//! done so.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::NodeName;
use serde::{Deserialize, Serialize};

/// Number of witness nodes (the nodes that an agent queries when it can't reach the Raft leader),
/// if the cluster has that many. Large enough that a majority of witnesses fails only if a large
/// part of the cluster does.
pub const WITNESS_COUNT: usize = 15;

/// Maximum number of superseded sets of witness nodes kept for agents that may still use them. No
/// new set is chosen while this limit is reached. With fewer, a few silent agents would sooner keep
/// failed witnesses from being replaced.
const OLD_WITNESS_SETS_MAX: usize = 8;

/// The current set of witness nodes (which an agent queries when it can't reach the Raft leader),
/// and older sets that some agent may still use.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WitnessSets {
    /// Sets of witness nodes, keyed by the index of the Raft log entry that chose them.
    by_entry: BTreeMap<u64, BTreeSet<NodeName>>,
}

impl WitnessSets {
    /// The current witness nodes, which an agent queries when it can't reach the Raft leader.
    pub fn current(&self) -> impl Iterator<Item = &NodeName> {
        self.by_entry.values().next_back().into_iter().flatten()
    }

    /// Index of the Raft log entry that chose the current set of witness nodes.
    pub fn since(&self) -> u64 {
        self.by_entry.keys().next_back().copied().unwrap_or_default()
    }

    /// Whether a node is currently a witness: one of those that an agent queries when it can't
    /// reach the Raft leader.
    pub fn contains(&self, node: &NodeName) -> bool {
        self.by_entry.values().next_back().is_some_and(|members| members.contains(node))
    }

    /// The sets of witness nodes that an agent may be using, if the last assignment that it
    /// acknowledged is from Raft log index `generation`.
    pub fn known_at(&self, generation: u64) -> impl Iterator<Item = &BTreeSet<NodeName>> {
        let first = self.by_entry.range(..=generation).next_back().map_or(0, |(since, _)| *since);
        self.by_entry.range(first..).map(|(_, members)| members)
    }

    /// The Raft log index of the newest set of witness nodes that every agent knows, if all have an
    /// assignment from log index `generation` or later. `None` if there are no older sets to prune.
    pub(crate) fn acknowledged_at(&self, generation: u64) -> Option<u64> {
        let known = self.by_entry.range(..=generation).next_back().map(|(since, _)| *since);
        known.filter(|since| self.by_entry.keys().next() != Some(since))
    }

    pub(crate) fn has_too_many_old_sets(&self) -> bool {
        self.by_entry.len() > OLD_WITNESS_SETS_MAX
    }

    pub(crate) fn choose(&mut self, entry: u64, members: BTreeSet<NodeName>) {
        self.by_entry.insert(entry, members);
    }

    pub(crate) fn forget_before(&mut self, entry: u64) {
        self.by_entry = self.by_entry.split_off(&entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(names: &[&str]) -> BTreeSet<NodeName> {
        names.iter().map(|name| name.parse().unwrap()).collect()
    }

    #[test]
    fn node_may_use_acknowledged_or_newer_sets() {
        let mut witness_sets = WitnessSets::default();
        assert_eq!(witness_sets.known_at(5).count(), 0);
        for (entry, member) in [(10, "a"), (20, "b"), (30, "c")] {
            witness_sets.choose(entry, names(&[member]));
        }

        for (generation, known) in [(0, 3), (10, 3), (19, 3), (20, 2), (29, 2), (30, 1), (99, 1)] {
            assert_eq!(witness_sets.known_at(generation).count(), known, "at {generation}");
        }

        for (generation, settled) in [(9, None), (15, None), (25, Some(20)), (30, Some(30))] {
            assert_eq!(witness_sets.acknowledged_at(generation), settled, "at {generation}");
        }

        witness_sets.forget_before(30);
        assert_eq!((witness_sets.known_at(0).count(), witness_sets.acknowledged_at(99)), (1, None));
        assert!(witness_sets.current().eq(&names(&["c"])));
    }
}
