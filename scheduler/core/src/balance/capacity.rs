//! Frees capacity for pending tasks: by migrating other tasks if possible, otherwise by preempting
//! lower-priority tasks.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dray_model::{MigrationReason, Node, Task};

use super::planner::{Planner, SEARCH_BUDGET};
use super::rules::evict;
use crate::command::Preemption;
use crate::place::room::{DISPLACED_MAX, displaceable, shortfall};
use crate::place::{Constraints, Horizon};
use crate::plan::{by_priority, tasks_to_place};

/// Maximum number of pending tasks examined in one balancing round, both per workload and in total.
const PENDING_TASKS_MAX: usize = 16;
/// Number of candidate nodes tried for one pending task.
const NODES_TRIED: usize = 8;
/// How long a task must be pending before it preempts others. A node may recover or a migration
/// become possible in the meantime.
const PREEMPTION_DELAY_MS: u64 = 20_000;
/// How long a task must be pending before it preempts others, if one balancing round can't try all
/// candidate nodes.
pub(super) const PREEMPTION_DELAY_MAX_MS: u64 = 60_000;

pub(super) fn free_capacity(planner: &mut Planner<'_>) {
    let state = planner.state;
    let stuck = unschedulable_tasks(planner);
    let mut stuck = planner.rotated(stuck, 4);
    stuck.truncate(PENDING_TASKS_MAX);
    stuck.sort_by_key(|(task, _)| Reverse(state.priority_of(task)));

    for (task, constraints) in stuck {
        // Keep enough search budget to establish that no migration helps.
        if planner.is_done() || planner.search_budget < SEARCH_BUDGET / 2 {
            return;
        }

        let nodes = candidate_nodes(planner, &constraints);
        let waited_ms = planner.now_ms.saturating_sub(task.observed.since_ms);
        // Migrations that are only suggested won't free any capacity.
        if planner.only_suggests()
            && waited_ms >= PREEMPTION_DELAY_MS
            && let Some(preempting) = with_preemption(planner, task, &constraints, &nodes)
        {
            *planner = preempting;
            continue;
        }

        if fit_by_migration(planner, task, &constraints, &nodes) || planner.only_suggests() {
            continue;
        }

        // In a large cluster each round tries different nodes, so wait for more rounds to fail.
        let is_certain = !planner.is_done() && nodes.len() <= NODES_TRIED;
        if waited_ms >= if is_certain { PREEMPTION_DELAY_MS } else { PREEMPTION_DELAY_MAX_MS } {
            migrate_or_preempt(planner, task, &constraints, &nodes);
        }
    }
}

/// Makes room for a pending task by preempting others, unless a migration that the balancer would
/// normally defer achieves the same. Any migration is preferable to a preemption.
fn migrate_or_preempt<'a>(
    planner: &mut Planner<'a>,
    pending: &Task,
    constraints: &Constraints,
    nodes: &[&'a Node],
) {
    let Some(preempting) = with_preemption(planner, pending, constraints, nodes) else { return };
    let mut migrating = planner.clone();
    migrating.is_last_resort = true;
    migrating.search_budget = SEARCH_BUDGET / 2;

    if !fit_by_migration(&mut migrating, pending, constraints, nodes) {
        *planner = preempting;
        return;
    }

    let mut added =
        migrating.touched.difference(&planner.touched).filter_map(|id| planner.state.task(id));
    if added.all(|task| task.migration_history.urgent_retry_ms() <= Some(planner.now_ms)) {
        (migrating.is_last_resort, migrating.search_budget) =
            (false, planner.search_budget.min(migrating.search_budget));
        *planner = migrating;
    }
}

/// Returns the pending tasks that fit on no node, even after planned departures. Of tasks with
/// identical requirements, only the first is included.
fn unschedulable_tasks<'a>(planner: &mut Planner<'a>) -> Vec<(&'a Task, Constraints)> {
    let state = planner.state;
    let snapshot = &mut planner.snapshot;
    snapshot.remove_stopping();

    let mut stuck = Vec::new();
    for workload in by_priority(state) {
        let mut knows_common = false;
        for (task, needs) in tasks_to_place(state, workload).take(PENDING_TASKS_MAX) {
            let is_common = needs.pinned.is_none() && task.nominated_node.is_none();
            if is_common && knows_common {
                continue;
            }

            let constraints = Constraints::new(snapshot, &workload.name, needs);
            if constraints.reserve_nominated(snapshot, task).is_some() {
                continue;
            }

            let fits = state
                .nodes()
                .values()
                .any(|node| constraints.check(snapshot, node, Horizon::Now).is_ok());
            if !fits && constraints.reserve_after_departures(snapshot).is_some() {
                continue;
            }

            knows_common |= is_common;
            stuck.extend((!fits).then_some((task, constraints)));
        }
    }

    stuck
}

/// Returns the nodes where the pending task would fit if other tasks left, those with the smallest
/// share of reserved capacity first.
fn candidate_nodes<'a>(planner: &mut Planner<'a>, constraints: &Constraints) -> Vec<&'a Node> {
    let snapshot = &planner.snapshot;
    let is_large_enough = |node: &Node| {
        let offered = &node.info.capabilities.counted;
        let has = |(name, amount)| offered.get(name).unwrap_or(&0) >= amount;
        constraints.needs.amounts.fits(node.info.allocatable())
            && constraints.needs.counted.iter().all(has)
    };

    let is_crowded = |node: &&Node| {
        let blocker = constraints.check(snapshot, node, Horizon::AfterDepartures).err();
        planner.may_use(&node.name)
            && is_large_enough(node)
            && constraints.check_affinity_and_spread(snapshot, node).is_ok()
            && blocker.as_ref().and_then(shortfall).is_some()
    };
    let mut nodes: Vec<&Node> = planner.state.nodes().values().filter(is_crowded).collect();
    nodes.sort_by_cached_key(|node| {
        snapshot.reserved(&node.name, Horizon::AfterDepartures).permille(node.info.allocatable())
    });
    planner.spend(planner.state.nodes().len() / 2);

    nodes
}

fn fit_by_migration<'a>(
    planner: &mut Planner<'a>,
    pending: &Task,
    constraints: &Constraints,
    nodes: &[&'a Node],
) -> bool {
    // Try the most promising nodes, plus a rotating sample of the rest.
    let (first, rest) = nodes.split_at(nodes.len().min(NODES_TRIED / 2));
    let rest = planner.rotated(rest.to_vec(), NODES_TRIED / 2);
    first.iter().chain(&rest).take(NODES_TRIED).any(|node| {
        let reason =
            MigrationReason::Capacity { waiting: pending.id.clone(), node: node.name.clone() };
        let migrate =
            |trial: &mut Planner<'a>, task| !trial.is_done() && evict(trial, task, &reason).is_ok();
        planner.attempt(|trial| vacate(trial, constraints, node, migrate))
    })
}

/// Returns the balancing plan extended by one preemption for the pending task, on the node where
/// the preempted tasks have the lowest priority and, on a tie, are fewest.
fn with_preemption<'a>(
    planner: &Planner<'a>,
    pending: &Task,
    constraints: &Constraints,
    nodes: &[&'a Node],
) -> Option<Planner<'a>> {
    let state = planner.state;
    let own = planner.state.priority_of(pending);
    if state.workloads().values().all(|workload| workload.spec.priority >= own) {
        return None;
    }

    let is_preemptible = |task: &Task| {
        // A victim with volumes would restart on the same node, regardless of anti-affinity.
        let comes_back = constraints.avoids(&task.id.workload)
            && state.carried_volumes(&task.id).next().is_some();
        state.priority_of(task) < own
            && task.migration.is_none()
            && !state.is_daemon_task(task)
            && !comes_back
    };

    let attempt = |node: &'a Node, ceiling: i32| {
        let mut trial = planner.clone();
        let mut victims = Vec::new();
        let fits = vacate(&mut trial, constraints, node, |trial, task| {
            let stops = is_preemptible(task)
                && state.priority_of(task) <= ceiling
                && trial.budgets.take(task);
            if stops {
                trial.touched.insert(&task.id);
                trial.snapshot.remove(task);
                victims.push(task.id.clone());
            }
            stops
        });

        fits.then_some((ceiling, victims, node, trial))
    };

    let on_node = |node: &&'a Node| {
        let ceilings: BTreeSet<i32> = state
            .tasks_on(&node.name)
            .filter(|task| is_preemptible(task))
            .map(|task| state.priority_of(task))
            .collect();
        ceilings.into_iter().find_map(|ceiling| attempt(node, ceiling))
    };

    let hopeful = nodes.iter().filter(|node| state.tasks_on(&node.name).any(is_preemptible));
    let trials = hopeful.take(8 * NODES_TRIED).filter_map(on_node).take(NODES_TRIED);
    let (_, victims, node, mut trial) =
        trials.min_by_key(|(ceiling, victims, ..)| (*ceiling, victims.len()))?;

    trial.plan.preemptions.push(Preemption {
        pending: pending.id.clone(),
        node: node.name.clone(),
        victims,
    });

    Some(trial)
}

/// Removes tasks from a node until the pending task fits, then reserves the capacity for it.
fn vacate<'a>(
    planner: &mut Planner<'a>,
    constraints: &Constraints,
    node: &'a Node,
    mut remove: impl FnMut(&mut Planner<'a>, &'a Task) -> bool,
) -> bool {
    for removed in 0..=DISPLACED_MAX {
        let Err(blocker) = constraints.check(&planner.snapshot, node, Horizon::AfterDepartures)
        else {
            constraints.reserve(&mut planner.snapshot, &node.name);
            return removed > 0;
        };

        let mut tasks = displaceable(&planner.snapshot, constraints, node, &blocker);
        tasks.retain(|task| !planner.touched.contains(&task.id));
        if !tasks.into_iter().any(|task| remove(planner, task)) {
            return false;
        }
    }

    false
}
