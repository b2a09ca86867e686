//! Migrates tasks off nodes that can't serve them, whatever the balancer's mode.

use dray_model::node_probe::NodeProbe;
use dray_model::{Node, Task};

use super::Plan;
use crate::disruption_budget::DisruptionBudgets;
use crate::place::room::{DISPLACED_MAX, automatic_target, relieving};
use crate::place::{ClusterSnapshot, Horizon, TaskRequirements, check_capacity, to_drain};

/// How long a probe must fail before tasks leave. Other nodes may be about to report the same.
const FAULT_DELAY_MS: u64 = 10_000;
const EVICTIONS_PER_NODE_MAX: usize = 2;

pub(super) fn plan_evictions<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    plan: &mut Plan,
) {
    for node in snapshot.state().nodes().values().filter(|node| node.is_responsive() && !node.draining) {
        let Some((tasks, reason)) = suffering(snapshot, node).or_else(|| overcommitting(snapshot, node))
        else {
            continue;
        };

        if super::drain::outgoing_migrations(snapshot.state(), &node.name) >= EVICTIONS_PER_NODE_MAX {
            continue;
        }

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

/// Returns the tasks that depend on a failing probe, and the reason. Tasks stay if most nodes have the
/// fault, or they would all rush to the first that recovers.
fn suffering<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<(Vec<&'a Task>, String)> {
    let state = snapshot.state();
    for (probe, fault) in state.faults_of(node) {
        // A migration needs the disk. Without it, the node gives up its lease instead.
        if *probe == NodeProbe::Disk
            || snapshot.now_ms() < fault.since_ms + FAULT_DELAY_MS
            || state.failing_percent(probe) > 50
        {
            continue;
        }

        let mut tasks = to_drain(state, &node.name);
        tasks.retain(|task| {
            state.template_of(task).is_some_and(|template| {
                TaskRequirements {
                    floating_ip: Ok(task.floating_ip),
                    ..TaskRequirements::of_template(template)
                }
                .depends_on(probe)
            })
        });
        if !tasks.is_empty() {
            return Some((tasks, format!("node condition: {probe} fails on {}", node.name)));
        }
    }
    None
}

/// Returns the tasks that could relieve a node which a resize has overcommitted, and the reason.
fn overcommitting<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<(Vec<&'a Task>, String)> {
    let capacity = node.info.allocatable();
    check_capacity(snapshot.state().used(&node.name), capacity).err()?;
    let state = snapshot.state();
    if state.tasks_on(&node.name).any(|task| !state.is_wanted(&task.id)) {
        return None;
    }

    let blocker =
        check_capacity(snapshot.reserved(&node.name, Horizon::AfterDepartures).amounts, capacity).err()?;

    Some((relieving(snapshot, node, &blocker), format!("capacity: {} is overcommitted", node.name)))
}
