//! Migrates tasks off nodes that can't serve them, whatever the balancer's mode.

use dray_model::{Node, Task};

use super::Plan;
use crate::disruption_budget::DisruptionBudgets;
use crate::place::room::{DISPLACED_MAX, automatic_target, relieving};
use crate::place::{ClusterSnapshot, Horizon, check_capacity};

pub(super) fn plan_evictions<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    plan: &mut Plan,
) {
    for node in snapshot.state().nodes().values().filter(|node| node.is_responsive() && !node.draining) {
        let Some((tasks, reason)) = overcommitting(snapshot, node) else { continue };

        // One task leaves in each pass, because that may be enough.
        let candidates = tasks.into_iter().filter(|task| !snapshot.is_leaving(task) && budgets.allows(task));
        let found = candidates
            .take(4 * DISPLACED_MAX)
            .find_map(|task| Some((task, automatic_target(snapshot, task)?)));
        if let Some((task, target)) = found {
            budgets.take(task);
            snapshot.migrate(task, &target);
            plan.push_migration(&task.id, target, &reason);
        }
    }
}

/// Returns the tasks that could relieve a node which a resize has overcommitted, and the reason.
fn overcommitting<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<(Vec<&'a Task>, String)> {
    let capacity = node.info.allocatable();
    check_capacity(snapshot.state().used(&node.name), capacity).err()?;
    let blocker =
        check_capacity(snapshot.reserved(&node.name, Horizon::AfterDepartures).amounts, capacity).err()?;

    Some((relieving(snapshot, node, &blocker), format!("capacity: {} is overcommitted", node.name)))
}
