//! Balancer mode `consolidate`: packs tasks onto fewer nodes by charging a fixed cost (rent) for
//! each node in use. An empty node is brought into use only if that saves more than the rent. A
//! node is emptied, completely or not at all, if the other nodes can run its tasks for less than
//! the rent.

use std::cmp::Reverse;

use dray_model::resources::ResourceAmounts;
use dray_model::usage::millis;
use dray_model::{MigrationReason, Node, Task};

use super::planner::Planner;
use super::relief::{contended, relieve_onto};
use crate::load::{COST_KNEE, NodeLoad};
use crate::place::Horizon;
use crate::state::has_stopped;

/// The fixed cost that consolidation charges for keeping a node in use, as a fraction of the node's
/// cores.
const NODE_RENT: f32 = 0.04;
/// Hysteresis for consolidation: the utilization at which a node counts as contended
/// ([`COST_KNEE`]) is lowered by this much for nodes that receive an emptied node's tasks, so that
/// small load changes don't undo the consolidation.
const KNEE_MARGIN: f32 = 0.2;
/// How long an emptied node is expected to stay empty (four hours), as a multiple of the period
/// within which a migration must normally repay its cost.
const EMPTY_PAYBACK_PERIODS: f32 = 24.0;
/// Minimum length of usage history that a task needs before it is migrated to consolidate nodes.
const MEASURED_MIN_MS: u64 = 300_000;
/// Number of nodes that one balancing round tries to empty.
const NODES_TRIED: usize = 3;

pub(super) fn consolidate(planner: &mut Planner<'_>) {
    while !planner.is_done() && activate_node(planner) {}
    while !planner.is_done() && !planner.is_quiet && empty_one(planner) {}
}

/// Returns the schedulable nodes with recent metrics that are in use, or those that are empty if
/// `in_use` is false.
fn nodes<'a>(planner: &mut Planner<'a>, in_use: bool) -> Vec<(&'a Node, NodeLoad)> {
    planner.spend(planner.state.nodes().len() / 2);
    let open =
        planner.state.nodes().values().filter(|node| {
            node.is_schedulable() && planner.snapshot.is_in_use(&node.name) == in_use
        });
    open.filter_map(|node| Some((node, *planner.snapshot.load(&node.name)?))).collect()
}

/// Tries to relieve overloaded nodes by migrating tasks to one empty node, largest first. Returns
/// whether it planned that.
fn activate_node(planner: &mut Planner<'_>) -> bool {
    let sources = contended(planner);
    if sources.is_empty() {
        return false;
    }

    let mut empty = nodes(planner, false);
    empty.sort_by_key(|(node, _)| Reverse(node.info.capacity.cpu_millis));

    // Try only one of several identical nodes.
    empty
        .dedup_by_key(|(node, _)| (node.info.capacity.cpu_millis, &node.info.labels, &node.taints));
    empty.into_iter().take(8).any(|(node, load)| {
        planner.attempt(|trial| relieve_onto(trial, &sources, &[node]) > NODE_RENT * load.cores)
    })
}

/// Tries to plan migrating all tasks off one of the smallest and least loaded nodes. Returns
/// whether it did.
fn empty_one(planner: &mut Planner<'_>) -> bool {
    let mut in_use = nodes(planner, true);
    in_use.sort_by_cached_key(|(node, load)| {
        (node.info.capacity.cpu_millis, load.utilization_permille())
    });

    let mut tried = 0;
    for &(node, load) in &in_use {
        if tried == NODES_TRIED || planner.is_done() {
            break;
        }

        let Some(tasks) = all_migratable(planner, node) else { continue };
        tried += 1;
        let others: Vec<&Node> = in_use
            .iter()
            .map(|(other, _)| *other)
            .filter(|other| other.name != node.name)
            .collect();

        if planner.attempt(|trial| {
            empty(trial, (node, &load), &tasks, &others).is_some()
                && survives_node_loss(trial, &others)
        }) {
            return true;
        }
    }

    false
}

/// Returns the tasks that keep a node in use, largest first. `None` if one of them can't migrate or
/// a task is migrating to the node.
fn all_migratable<'a>(planner: &mut Planner<'a>, node: &Node) -> Option<Vec<&'a Task>> {
    let state = planner.state;
    let loads = planner.snapshot.loads();
    let is_target = planner.plan.migrations.iter().any(|planned| planned.target == node.name)
        || state.migrations().values().any(|m| m.is_undecided() && m.target == node.name);
    let is_live = |task: &&Task| !has_stopped(task) && !state.is_daemon_task(task);
    let mut tasks: Vec<&Task> = state.tasks_on(&node.name).filter(is_live).collect();
    tasks.sort_by_cached_key(|task| Reverse(millis(planner.snapshot.demand(task).mean_cores())));

    let is_known = |task: &Task| {
        loads.task(&task.id).is_some_and(|measured| measured.span_ms >= MEASURED_MIN_MS)
    };
    (!is_target
        && tasks.iter().all(|task| is_known(task) && planner.check_migratable(task).is_ok()))
    .then_some(tasks)
}

fn empty<'a>(
    planner: &mut Planner<'a>,
    (source, load): (&Node, &NodeLoad),
    tasks: &[&'a Task],
    others: &[&'a Node],
) -> Option<()> {
    let mut budget = NODE_RENT * load.cores;
    for &task in tasks {
        let constraints = planner.check_migratable(task).ok()?;
        planner.spend(others.len() / 8);
        let snapshot = &planner.snapshot;
        let added = |node: &'a Node| {
            let load = snapshot.load(&node.name).filter(|load| !load.is_saturated)?;
            let added = load.with(&constraints.demand).cost_above(COST_KNEE - KNEE_MARGIN)
                - load.cost_above(COST_KNEE - KNEE_MARGIN);
            Some((added, Reverse(load.utilization_permille()), node))
        };
        let mut targets: Vec<_> = others.iter().copied().filter_map(added).collect();
        targets.sort_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));

        let (added, _, target) = targets.into_iter().find(|(_, _, node)| {
            constraints.fit(snapshot, node).above_load()
                <= constraints.fit(snapshot, source).above_load()
                && constraints.check(snapshot, node, Horizon::Now).is_ok()
                && planner.accepts(&constraints, node)
        })?;
        let price = planner.price(task, load.cores)
            + planner.volume_price(&constraints, &target.name, load.cores);
        budget -= added + price / EMPTY_PAYBACK_PERIODS;

        let reason = MigrationReason::Consolidation { node: source.name.clone() };
        (budget > 0.0 && planner.migrate(task, &target.name, reason)).then_some(())?;
    }

    Some(())
}

/// Whether `nodes` would still have capacity for all their reservations and load after losing the
/// largest node.
fn survives_node_loss(planner: &Planner<'_>, nodes: &[&Node]) -> bool {
    let holds = |of: fn(ResourceAmounts) -> u64, used: fn(&NodeLoad) -> f32| {
        let capacities = nodes.iter().map(|node| of(node.info.capacity) as f32);
        let left = capacities.clone().sum::<f32>() - capacities.fold(0.0, f32::max);
        let reserved = nodes.iter().map(|node| {
            of(planner.snapshot.reserved(&node.name, Horizon::AfterDepartures).amounts) as f32
        });
        let used = nodes.iter().filter_map(|node| planner.snapshot.load(&node.name)).map(used);
        nodes.len() > 1 && reserved.sum::<f32>().max(used.sum()) <= left
    };
    holds(|amounts| amounts.cpu_millis, |load| 1000.0 * load.demand.mean_cores())
        && holds(|amounts| amounts.memory_bytes, |load| load.demand.memory_bytes)
}
