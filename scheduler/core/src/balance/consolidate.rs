//! Balancer mode `consolidate`: packs tasks onto fewer nodes by charging a fixed cost (rent) for
//! each node in use. An empty node is brought into use only if that saves more than the rent. A
//! node is emptied, completely or not at all, if the other nodes can run its tasks for less than
//! the rent.

use std::cmp::Reverse;

use dray_model::usage::millis;
use dray_model::{MigrationReason, Node, Task};

use super::planner::Planner;
use super::relief::{contended, relieve_onto};
use crate::load::{COST_KNEE, NodeLoad};
use crate::place::{Constraints, Horizon};
use crate::state::has_stopped;

/// The fixed cost that consolidation charges for keeping a node in use, as a fraction of the node's
/// cores. A higher rent empties more nodes, and accepts more contention on the others. `make
/// replay` shows both (docs/internals/balancer.md).
const NODE_RENT: f32 = 0.04;
/// Hysteresis for consolidation: the utilization at which a node counts as contended
/// ([`COST_KNEE`]) is lowered by this much for nodes that receive an emptied node's tasks, so that
/// small load changes don't undo the consolidation.
const KNEE_MARGIN: f32 = 0.2;
/// How long an emptied node is expected to stay empty (four hours), as a multiple of the period
/// within which a migration must normally repay its cost. An assumption: a larger value empties
/// nodes whose tasks cost more to migrate.
const EMPTY_PAYBACK_PERIODS: f32 = 24.0;
/// Minimum length of usage history that a task needs before it is migrated to consolidate nodes. A
/// judgment: consolidation is never urgent, so it waits longer than relief does.
const MEASURED_MIN_MS: u64 = 300_000;
/// Number of nodes that one balancing round tries to empty. Few, because each try looks for a
/// target for all of a node's tasks.
const NODES_TRIED: usize = 3;

pub(super) fn consolidate(planner: &mut Planner<'_>) {
    while !planner.is_out_of_budget() && activate_node(planner) {}
    while !planner.is_out_of_budget() && !planner.in_quiet_hours && empty_one(planner) {}
}

/// Returns the schedulable nodes with recent metrics.
fn measured_nodes<'a>(planner: &mut Planner<'a>) -> Vec<(&'a Node, NodeLoad)> {
    planner.spend_search_budget(planner.state.nodes().len() / 2);
    let schedulable = planner.state.nodes().values().filter(|node| node.is_schedulable());
    schedulable.filter_map(|node| Some((node, *planner.snapshot.load(&node.name)?))).collect()
}

/// Tries to relieve overloaded nodes by migrating tasks to one empty node, largest first. Returns
/// whether it planned that.
fn activate_node(planner: &mut Planner<'_>) -> bool {
    let sources = contended(planner);
    if sources.is_empty() {
        return false;
    }

    let mut empty = measured_nodes(planner);
    empty.retain(|(node, _)| !planner.snapshot.is_in_use(&node.name));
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
    let mut in_use = measured_nodes(planner);
    in_use.retain(|(node, _)| planner.snapshot.is_in_use(&node.name));
    in_use.sort_by_cached_key(|(node, load)| {
        (node.info.capacity.cpu_millis, load.utilization_permille())
    });

    let mut tried = 0;
    for &(node, load) in &in_use {
        if tried == NODES_TRIED || planner.is_out_of_budget() {
            break;
        }

        let Some(tasks) = tasks_if_all_migratable(planner, node) else { continue };
        tried += 1;
        let remaining_nodes: Vec<&Node> = in_use
            .iter()
            .map(|(other, _)| *other)
            .filter(|other| other.name != node.name)
            .collect();

        let is_emptied = planner.attempt(|trial| {
            try_empty(trial, node, load.cores, &tasks, &remaining_nodes)
                && survives_node_loss(trial, &remaining_nodes)
        });
        if is_emptied {
            return true;
        }
    }

    false
}

/// Returns the tasks that keep a node in use, by descending CPU demand. Returns `None` if one of
/// them can't migrate or has too short a usage history, or if a task is migrating to the node.
fn tasks_if_all_migratable<'a>(planner: &mut Planner<'a>, node: &Node) -> Option<Vec<&'a Task>> {
    let state = planner.state;
    let is_target = planner.plan.migrations.iter().any(|planned| planned.target == node.name)
        || state.migrations().values().any(|m| m.is_undecided() && m.target == node.name);
    if is_target {
        return None;
    }

    let mut tasks: Vec<&Task> = state
        .tasks_on(&node.name)
        .filter(|task| !has_stopped(task) && !state.is_daemon_task(task))
        .collect();
    tasks.sort_by_cached_key(|task| Reverse(millis(planner.snapshot.demand(task).mean_cores())));

    for &task in &tasks {
        let measured = planner.snapshot.loads().task(&task.id)?;
        if measured.span_ms < MEASURED_MIN_MS || planner.check_migratable(task).is_err() {
            return None;
        }
    }

    Some(tasks)
}

/// Plans the migration of `tasks` from `source` to `remaining_nodes`. Returns false if one can't
/// migrate, or if the migrations cost more than keeping `source` in use. The plan may then have
/// some of the migrations, so call this within [`Planner::attempt`], which discards them.
fn try_empty<'a>(
    planner: &mut Planner<'a>,
    source: &Node,
    source_cores: f32,
    tasks: &[&'a Task],
    remaining_nodes: &[&'a Node],
) -> bool {
    // Emptying the node saves its rent, which has to pay for all of the migrations.
    let mut rent_left = NODE_RENT * source_cores;

    for &task in tasks {
        let Ok(constraints) = planner.check_migratable(task) else { return false };
        // `cheapest_target` only compares the loads of most nodes, and checks few against the
        // constraints, so each node is charged a fraction of an examination.
        planner.spend_search_budget(remaining_nodes.len() / 8);
        let Some(target) = cheapest_target(planner, &constraints, source, remaining_nodes) else {
            return false;
        };

        let price = planner.price(task, source_cores)
            + planner.volume_price(&constraints, &target.node.name, source_cores);
        // The node is expected to stay empty for many payback periods, which share the migration's
        // price.
        rent_left -= target.added_cost + price / EMPTY_PAYBACK_PERIODS;

        let is_affordable = rent_left > 0.0;
        let reason = MigrationReason::Consolidation { node: source.name.clone() };
        if !is_affordable || !planner.migrate(task, &target.node.name, reason) {
            return false;
        }
    }

    true
}

/// A node that could take over a task.
struct Target<'a> {
    node: &'a Node,
    /// The contention cost that the task would add.
    added_cost: f32,
    utilization_permille: u64,
}

/// Returns the node where a task adds the least contention and, on a tie, the fullest. The node
/// must meet the task's soft placement rules at least as well as `source` does.
fn cheapest_target<'a>(
    planner: &Planner<'a>,
    constraints: &Constraints,
    source: &Node,
    candidates: &[&'a Node],
) -> Option<Target<'a>> {
    let snapshot = &planner.snapshot;
    // The knee is the utilization above which a node counts as contended. It is lowered here, so
    // that a small rise in load doesn't undo the consolidation.
    let knee = COST_KNEE - KNEE_MARGIN;

    let mut targets = Vec::new();
    for &node in candidates {
        if let Some(load) = snapshot.load(&node.name)
            && !load.is_saturated
        {
            let added_cost =
                load.with(&constraints.demand).cost_above(knee) - load.cost_above(knee);
            let utilization_permille = load.utilization_permille();
            targets.push(Target { node, added_cost, utilization_permille });
        }
    }
    targets.sort_by(|one, other| {
        let by_cost = one.added_cost.total_cmp(&other.added_cost);
        by_cost.then(other.utilization_permille.cmp(&one.utilization_permille))
    });

    // Of the soft rule penalty, compare only the part that matters more than load: the user's
    // rules, and whether the node already runs a task of the same workload.
    let source_penalty = constraints.soft_rule_penalty(snapshot, source).part_ranked_before_load();
    targets.into_iter().find(|target| {
        constraints.soft_rule_penalty(snapshot, target.node).part_ranked_before_load()
            <= source_penalty
            && constraints.check(snapshot, target.node, Horizon::Now).is_ok()
            && planner.is_eligible_target(constraints, target.node)
    })
}

/// Whether `nodes` would still have capacity for all their reservations and load after losing the
/// largest node.
fn survives_node_loss(planner: &Planner<'_>, nodes: &[&Node]) -> bool {
    if nodes.len() <= 1 {
        return false;
    }

    let mut cpu_millis = Totals::default();
    let mut memory_bytes = Totals::default();
    for node in nodes {
        let capacity = node.info.capacity;
        let reserved = planner.snapshot.reserved(&node.name, Horizon::AfterDepartures).amounts;
        cpu_millis.add_node(capacity.cpu_millis, reserved.cpu_millis);
        memory_bytes.add_node(capacity.memory_bytes, reserved.memory_bytes);

        if let Some(load) = planner.snapshot.load(&node.name) {
            cpu_millis.used += 1000.0 * load.demand.mean_cores();
            memory_bytes.used += load.demand.memory_bytes;
        }
    }

    cpu_millis.fits_without_largest() && memory_bytes.fits_without_largest()
}

/// One resource, summed over several nodes.
#[derive(Default)]
struct Totals {
    capacity: f32,
    largest_capacity: f32,
    reserved: f32,
    used: f32,
}

impl Totals {
    fn add_node(&mut self, capacity: u64, reserved: u64) {
        self.capacity += capacity as f32;
        self.largest_capacity = self.largest_capacity.max(capacity as f32);
        self.reserved += reserved as f32;
    }

    fn fits_without_largest(&self) -> bool {
        self.reserved.max(self.used) <= self.capacity - self.largest_capacity
    }
}
