//! Daemons have one task on each node that fits, also on nodes that join later. Each such node has a slot of the workload.

use crate::place::{check_affinity, check_selector, check_taints};
use crate::state::State;
use dray_model::ids::{NodeName, TaskId};
use dray_model::spec::WorkloadKind;
use dray_model::{Node, Workload};
use std::collections::BTreeMap;

/// The nodes are others now: gives each daemon a slot for each node that fits.
pub(super) fn seat_all(state: &mut State) {
    let daemons = state.workloads().values().filter(|workload| workload.spec.kind == WorkloadKind::Daemon);
    for daemon in daemons.cloned().collect::<Vec<_>>() {
        let seats = seats(state, &daemon);
        if seats != daemon.seats {
            state.put_workload(Workload { seats, ..daemon });
        }
    }
}

/// The node of each slot. A node keeps its slot as long as it fits.
pub(super) fn seats(state: &State, workload: &Workload) -> BTreeMap<u32, NodeName> {
    if workload.spec.kind != WorkloadKind::Daemon {
        return BTreeMap::new();
    }
    let template = &workload.spec.template;
    let fits = |node: &Node| {
        !node.deleting
            && check_selector(&template.node_selector, node)
                .and(check_affinity(&template.affinity, node))
                .is_ok()
    };
    // A taint only keeps new tasks away: a daemon's task can't migrate, and a taint stops nothing.
    let admits = |node: &&Node| fits(node) && check_taints(&template.tolerations, node).is_ok();
    let mut seats = workload.seats.clone();
    seats.retain(|_, name| state.node(name).is_some_and(fits));
    // Those first that have a task of it: they may have been left out for a while.
    for find in [present_slot, free_slot] {
        for node in state.nodes().values().filter(admits) {
            if !seats.values().any(|name| *name == node.name)
                && let Some(slot) = find(state, workload, &seats, &node.name)
            {
                seats.insert(slot, node.name.clone());
            }
        }
    }
    seats
}

type Seats = BTreeMap<u32, NodeName>;

/// The slot whose task is on this node, unless another node has it by now.
fn present_slot(state: &State, workload: &Workload, seats: &Seats, node: &NodeName) -> Option<u32> {
    let mut there = state.tasks_of(&workload.name).filter(|task| task.node.as_ref() == Some(node));
    there.find(|task| !seats.contains_key(&task.id.slot)).map(|task| task.id.slot)
}

/// The first slot that nobody has and whose volumes, if there are any, are on this node.
fn free_slot(state: &State, workload: &Workload, seats: &Seats, node: &NodeName) -> Option<u32> {
    let suits = |slot: &u32| {
        let id = TaskId { workload: workload.name.clone(), slot: *slot };
        !seats.contains_key(slot) && state.volumes().of_slot(&id).all(|volume| volume.node == *node)
    };
    (0..u32::MAX).find(suits)
}
