//! Words for a user whose tasks find no room. Nothing is decided here.

use super::{Needs, Tally, Wish, check_move, feasible_with};
use crate::state::State;
use dray_model::Task;
use dray_model::ids::{NodeName, WorkloadName};
use dray_model::resources::Amounts;
use dray_model::spec::{MigrationOverrides, WorkloadKind, WorkloadSpec};
use std::collections::BTreeMap;

/// Warns if some tasks of a spec will find no node. If the spec `replaces` the present tasks, their room counts as free.
pub(crate) fn shortage(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
    replaces: bool,
) -> Option<String> {
    let needs = Needs::of_spec(spec);
    let wanted = if spec.kind == WorkloadKind::Service { spec.replicas } else { 1 };
    let mut missing = wanted;
    let mut freed = BTreeMap::<&NodeName, Amounts>::new();
    for task in state.tasks_of(name).filter(|task| !state.is_vacant(task) && !state.has_ended(task)) {
        match task.node.as_ref().filter(|_| replaces) {
            Some(node) => {
                // The next task finds its volumes there.
                let own = Amounts { disk_bytes: needs.amounts.disk_bytes, ..state.needs(&task.id) };
                freed.entry(node).and_modify(|sum| *sum = sum.plus(own)).or_insert(own);
            }
            None => missing = missing.saturating_sub(1),
        }
    }
    let mut tally = Tally::default();
    for node in state.nodes().values() {
        let mut free = state.free(node).plus(freed.get(&node.name).copied().unwrap_or_default());
        while missing > 0 {
            if let Err(obstacle) = feasible_with(&needs, node, free) {
                tally.count(&node.name, obstacle);
                break;
            }
            (free, missing) = (free.minus(needs.amounts), missing - 1);
        }
    }
    match missing {
        0 => None,
        all if all == wanted => Some(format!("no node can take a task of it right now: {tally}")),
        some => Some(format!("no node can take {some} of its {wanted} tasks right now: {tally}")),
    }
}

/// Names a move that would make room for a task: that of the smallest task which frees enough on the node that has most.
pub(crate) fn way_to_room(state: &State, needs: &Needs, tally: &Tally) -> Option<String> {
    let node = state.node(tally.roomiest()?)?;
    let frees_enough =
        |task: &&Task| feasible_with(needs, node, state.free(node).plus(state.needs(&task.id))).is_ok();
    let candidates = state.tasks_on(&node.name).filter(frees_enough);
    let task = &candidates.min_by_key(|task| state.needs(&task.id).memory_bytes)?.id;
    let way =
        check_move(state, Wish { task, target: None, overrides: &MigrationOverrides::default() }).ok()?;
    Some(format!("`clusterctl migrate {task} --to {}` would make room", way.target))
}
