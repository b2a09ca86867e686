//! Who answers when there is no leader.
//!
//! An agent that hears from no leader asks other nodes whether they do, before its lease runs out ([`crate::liveness`] has
//! the whole argument). In a small cluster it asks all of them. In a large one that would cost the square of the nodes, so
//! a **council** of [`SEATS`] nodes answers for all: each node is told who they are, and asks only these.
//!
//! A council changes when one of its members is lost or deleted, or when there are more nodes than before. A node may go by
//! an earlier one until it has said that it knows a later one. So earlier councils are kept until all nodes have said so.

use dray_model::ids::NodeName;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// How many nodes a council has, if there are as many. More than half of them can fail together only if a large part of the
/// cluster does.
pub const SEATS: usize = 15;

/// How many earlier councils are kept at most. No other council is chosen as long as there are so many.
const KEPT: usize = 8;

/// The present council, and earlier ones that some node may still go by.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Councils {
    /// By the entry that chose it.
    by_entry: BTreeMap<u64, BTreeSet<NodeName>>,
}

impl Councils {
    /// The members of the present council.
    pub fn present(&self) -> impl Iterator<Item = &NodeName> {
        self.by_entry.values().next_back().into_iter().flatten()
    }

    /// The entry that chose the present council.
    pub fn since(&self) -> u64 {
        self.by_entry.keys().next_back().copied().unwrap_or_default()
    }

    /// Whether a node is a member of the present council.
    pub fn seats(&self, node: &NodeName) -> bool {
        self.by_entry.values().next_back().is_some_and(|members| members.contains(node))
    }

    /// The councils that a node may go by, if the assignment that it has is of this generation.
    pub fn known_at(&self, generation: u64) -> impl Iterator<Item = &BTreeSet<NodeName>> {
        let first = self.by_entry.range(..=generation).next_back().map_or(0, |(since, _)| *since);
        self.by_entry.range(first..).map(|(_, members)| members)
    }

    /// The latest council that every node knows that has an assignment of this generation or a later one, if there are
    /// earlier ones to forget.
    pub(crate) fn settled_at(&self, generation: u64) -> Option<u64> {
        let known = self.by_entry.range(..=generation).next_back().map(|(since, _)| *since);
        known.filter(|since| self.by_entry.keys().next() != Some(since))
    }

    pub(crate) fn is_full(&self) -> bool {
        self.by_entry.len() > KEPT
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
    fn a_node_goes_by_what_it_was_told_last_or_by_anything_later() {
        let mut councils = Councils::default();
        assert_eq!(councils.known_at(5).count(), 0);
        for (entry, member) in [(10, "a"), (20, "b"), (30, "c")] {
            councils.choose(entry, names(&[member]));
        }
        for (generation, known) in [(0, 3), (10, 3), (19, 3), (20, 2), (29, 2), (30, 1), (99, 1)] {
            assert_eq!(councils.known_at(generation).count(), known, "at {generation}");
        }
        for (generation, settled) in [(9, None), (15, None), (25, Some(20)), (30, Some(30))] {
            assert_eq!(councils.settled_at(generation), settled, "at {generation}");
        }
        councils.forget_before(30);
        assert_eq!((councils.known_at(0).count(), councils.settled_at(99)), (1, None));
        assert!(councils.present().eq(&names(&["c"])));
    }
}
