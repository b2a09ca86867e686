//! Chooses the witness nodes, which agents query before renewing their own leases while there is no
//! Raft leader.
use std::collections::BTreeSet;

use dray_model::Node;
use dray_model::ids::NodeName;

use crate::hash::digest;
use crate::state::State;
use crate::witness::WITNESS_COUNT;

/// Proposes a new set of witness nodes (which agents query while there is no leader), or `None` if
/// the current one is as good. Healthy members stay, and vacancies are filled in a deterministic
/// pseudo-random order.
pub(crate) fn propose(state: &State) -> Option<BTreeSet<NodeName>> {
    let witness_sets = state.witnesses();
    // In a cluster of two nodes, a draining one is excused from being a witness: its reboot would
    // leave the other without a majority.
    let excused = excused(state);
    let is_fit = |node: &Node| node.is_ready() && !node.deleting && Some(&node.name) != excused;
    let retained: Vec<&NodeName> =
        witness_sets.current().filter(|name| state.node(name).is_some_and(is_fit)).collect();
    let is_complete =
        retained.len() == WITNESS_COUNT && witness_sets.current().count() == WITNESS_COUNT;
    // A complete set needs no change. A replaced set is kept until no agent uses it anymore, so a
    // change has to wait while too many have piled up.
    if is_complete || witness_sets.has_too_many_old_sets() {
        return None;
    }

    let mut candidates: Vec<&NodeName> = state
        .nodes()
        .values()
        .filter(|node| is_fit(node) && !witness_sets.contains(&node.name))
        .map(|node| &node.name)
        .collect();
    candidates.sort_by_cached_key(|name| (digest(name.as_str().as_bytes()), *name));

    let members: BTreeSet<NodeName> =
        retained.into_iter().chain(candidates).take(WITNESS_COUNT).cloned().collect();
    if members.is_empty() || members.iter().eq(witness_sets.current()) {
        return None;
    }
    Some(members)
}

/// Returns the drained one of two nodes. If it were a witness, its reboot would leave the other
/// without a majority.
pub(crate) fn excused(state: &State) -> Option<&NodeName> {
    let nodes: Vec<&Node> = state.ready_nodes().filter(|node| !node.deleting).take(3).collect();
    match nodes[..] {
        [one, other] | [other, one] if one.draining && !other.draining => Some(&one.name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Op;
    use crate::testing;

    #[test]
    fn witness_set_is_capped_and_replaces_lost_members() {
        let mut state = testing::cluster(3);
        assert_eq!(propose(&state), None, "all three nodes are already witnesses");
        for number in 4..=40 {
            testing::join(&mut state, number);
        }

        let chosen = propose(&state).unwrap();
        assert_eq!(chosen.len(), WITNESS_COUNT);
        assert!(
            ["node-1", "node-2", "node-3"]
                .iter()
                .all(|name| chosen.contains(&name.parse().unwrap()))
        );

        testing::run(&mut state, Op::ChooseWitnesses { members: chosen.clone() }).unwrap();
        assert_eq!(propose(&state), None);
        let lost: NodeName = "node-2".parse().unwrap();
        let session = state.session(&lost).unwrap();
        testing::run(&mut state, Op::MarkNodeLost { node: lost.clone(), session }).unwrap();

        let next = propose(&state).unwrap();
        assert_eq!(
            (next.len(), next.intersection(&chosen).count()),
            (WITNESS_COUNT, WITNESS_COUNT - 1)
        );

        assert!(!next.contains(&lost));
    }
}
