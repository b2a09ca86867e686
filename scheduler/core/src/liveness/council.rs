//! Chooses the witness nodes.
use crate::council::SEATS;
use crate::hash::digest;
use crate::state::State;
use dray_model::ids::NodeName;
use dray_model::{Liveness, Node};
use std::collections::BTreeSet;

/// Proposes a new witness set, or `None` if the current one is as good. Healthy members stay, and vacancies
/// are filled in a deterministic pseudo-random order.
pub(crate) fn better(state: &State) -> Option<BTreeSet<NodeName>> {
    let councils = state.councils();
    let is_fit = |node: &Node| node.liveness == Liveness::Ready && !node.deleting;
    let seated: Vec<&NodeName> =
        councils.present().filter(|name| state.node(name).is_some_and(is_fit)).collect();
    let is_complete = seated.len() == SEATS && councils.present().count() == SEATS;
    if is_complete || councils.is_full() {
        return None;
    }
    let others = state.nodes().values().filter(|node| is_fit(node) && !councils.seats(&node.name));
    let mut others: Vec<(u64, &NodeName)> =
        others.map(|node| (digest(node.name.as_str().as_bytes()), &node.name)).collect();
    others.sort_unstable();
    let members = seated.into_iter().chain(others.into_iter().map(|(_, name)| name));
    let members: BTreeSet<NodeName> = members.take(SEATS).cloned().collect();
    (!members.is_empty() && !members.iter().eq(councils.present())).then_some(members)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Op;
    use crate::testing;

    #[test]
    fn small_clusters_are_their_own_council_and_large_ones_choose() {
        let mut state = testing::cluster(3);
        assert_eq!(better(&state), None, "all three nodes are already witnesses");
        for number in 4..=40 {
            testing::join(&mut state, number);
        }
        let chosen = better(&state).unwrap();
        assert_eq!(chosen.len(), SEATS);
        assert!(["node-1", "node-2", "node-3"].iter().all(|name| chosen.contains(&name.parse().unwrap())));
        testing::run(&mut state, Op::ChooseCouncil { members: chosen.clone() }).unwrap();
        assert_eq!(better(&state), None);
        let lost: NodeName = "node-2".parse().unwrap();
        let session = state.session(&lost).unwrap();
        testing::run(&mut state, Op::LoseNode { node: lost.clone(), session }).unwrap();
        let next = better(&state).unwrap();
        assert_eq!((next.len(), next.intersection(&chosen).count()), (SEATS, SEATS - 1));
        assert!(!next.contains(&lost));
    }
}
