//! Frees capacity for pending tasks: by migrating other tasks if possible, otherwise by preempting
//! lower-priority tasks.
//!
//! The balancer plans in periodic *rounds*, and the functions here only add to a round's plan. They
//! try out each option on a copy of the planner (a *trial*), which replaces the planner if the
//! option is chosen.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use dray_model::{MigrationReason, Node, Task, TaskId};

use super::planner::{Planner, SEARCH_BUDGET};
use super::rules::migrate_away;
use crate::command::Preemption;
use crate::place::room::{DISPLACED_MAX, displaceable, shortfall};
use crate::place::{ClusterSnapshot, Constraints, Horizon, TaskRequirements};
use crate::plan::{by_priority, tasks_to_place};
use crate::state::State;

/// Maximum number of pending tasks examined in one balancing round, both per workload and in total.
/// A judgment: more would place a backlog in fewer rounds, but make each round longer.
const PENDING_TASKS_MAX: usize = 16;
/// Number of candidate nodes tried for one pending task. A judgment: more might find cheaper
/// victims, but each try copies the planner.
const NODES_TRIED: usize = 8;
/// How long a task must be pending before it preempts others. A node may recover or a migration
/// become possible in the meantime. A judgment, between the pending task's wait and a needless loss
/// of its victims' memory.
const PREEMPTION_DELAY_MS: u64 = 20_000;
/// How long a task must be pending before it preempts others, if one balancing round can't try all
/// candidate nodes. Three times [`PREEMPTION_DELAY_MS`], so that later rounds can find a node that
/// needs no victims.
pub(super) const PREEMPTION_DELAY_MAX_MS: u64 = 60_000;

/// Plans migrations or preemptions for the pending tasks that fit on no node, highest priority
/// first.
pub(super) fn free_capacity(planner: &mut Planner<'_>) {
    let state = planner.state;
    let unschedulable = reserve_for_pending_tasks(planner);
    // A round handles only some of the tasks, so all but the shortest lists start at a different
    // task each time.
    let mut unschedulable = planner.rotated_if_longer_than(unschedulable, 4);
    unschedulable.truncate(PENDING_TASKS_MAX);
    unschedulable.sort_by_key(|(task, _)| Reverse(state.priority_of(task)));

    for (task, constraints) in unschedulable {
        // With too little search budget left, a search for migrations could fail although one would
        // help, and tasks would be preempted needlessly.
        if planner.is_out_of_budget() || planner.search_budget < SEARCH_BUDGET / 2 {
            return;
        }
        make_room(planner, task, &constraints);
    }
}

/// Makes room for one pending task: by migrations or, once it has waited long enough, by a
/// preemption.
fn make_room(planner: &mut Planner<'_>, pending: &Task, constraints: &Constraints) {
    let nodes = candidate_nodes(planner, constraints);
    let waited_ms = planner.now_ms.saturating_sub(pending.observed.since_ms);

    // In a mode in which the balancer only suggests migrations, they never start and free no
    // capacity. A task that has waited long enough then preempts even if a migration would help.
    if planner.only_suggests()
        && waited_ms >= PREEMPTION_DELAY_MS
        && let Some(preempting) = with_preemption(planner, pending, constraints, &nodes)
    {
        *planner = preempting;
        return;
    }

    let fits = try_fit_by_migration(planner, pending, constraints, &nodes);
    // If migrations are only suggested, preemption has already been considered above.
    if fits || planner.only_suggests() {
        return;
    }

    // Preempt only once migrations have had a fair chance. If this round couldn't try all candidate
    // nodes, later rounds try other ones, so the task waits longer before it preempts.
    let tried_all_nodes = !planner.is_out_of_budget() && nodes.len() <= NODES_TRIED;
    let delay_ms = if tried_all_nodes { PREEMPTION_DELAY_MS } else { PREEMPTION_DELAY_MAX_MS };
    if waited_ms >= delay_ms {
        migrate_or_preempt(planner, pending, constraints, &nodes);
    }
}

/// Makes room for a pending task by preempting others, after the ordinary search for migrations has
/// failed. Any migration is preferable to a preemption, so this first repeats the search with the
/// tasks that the balancer normally leaves alone for a while: those in a rolling update, and those
/// that have migrated recently.
fn migrate_or_preempt<'a>(
    planner: &mut Planner<'a>,
    pending: &Task,
    constraints: &Constraints,
    nodes: &[&'a Node],
) {
    let Some(preemption_plan) = with_preemption(planner, pending, constraints, nodes) else {
        return;
    };
    // The failed search may have used up the search budget, so this one gets its own.
    let mut migration_plan = planner.clone();
    migration_plan.is_last_resort = true;
    migration_plan.search_budget = SEARCH_BUDGET / 2;

    if !try_fit_by_migration(&mut migration_plan, pending, constraints, nodes) {
        *planner = preemption_plan;
        return;
    }

    // Migrations would do. If one of them has just failed and may not be retried yet, plan nothing:
    // waiting for the retry is better than preempting.
    let must_await_retry = migration_plan
        .displaced
        .difference(&planner.displaced)
        .filter_map(|id| planner.state.task(id)?.migration_history.urgent_retry_ms())
        .any(|retry_ms| retry_ms > planner.now_ms);
    if must_await_retry {
        return;
    }

    // Adopt the plan with the migrations. The rest of the round must follow the ordinary rules
    // again, and must not gain from the extra search budget.
    migration_plan.is_last_resort = false;
    migration_plan.search_budget = migration_plan.search_budget.min(planner.search_budget);
    *planner = migration_plan;
}

/// Reserves the capacity that is already being freed, by preemptions or other departures, for the
/// pending tasks that wait for it. Returns the pending tasks that fit on no node even so. Of tasks
/// with identical requirements, only the first is included.
fn reserve_for_pending_tasks<'a>(planner: &mut Planner<'a>) -> Vec<(&'a Task, Constraints)> {
    let state = planner.state;
    let snapshot = &mut planner.snapshot;
    snapshot.mark_stopping_as_leaving();

    let mut unschedulable = Vec::new();
    for workload in by_priority(state) {
        let mut already_checked: Vec<TaskRequirements> = Vec::new();
        for (task, needs) in tasks_to_place(state, workload).take(PENDING_TASKS_MAX) {
            // A task is tied to a node if it is pinned to it, or if tasks were preempted there for
            // it (the nominated node). Once an untied task fits now or fits nowhere, that holds for
            // all untied tasks with the same requirements, so those are skipped.
            let is_untied = needs.pinned_node.is_none() && task.nominated_node.is_none();
            if is_untied && already_checked.iter().any(|sibling| needs.equals_sibling(sibling)) {
                continue;
            }

            let constraints = Constraints::new(snapshot, &workload.name, needs);
            if constraints.reserve_nominated(snapshot, task).is_some() {
                continue;
            }

            // A task that fits now waits for no departure, so nothing is reserved for it.
            let fits_now = state
                .nodes()
                .values()
                .any(|node| constraints.check(snapshot, node, Horizon::Now).is_ok());
            if !fits_now && constraints.reserve_after_departures(snapshot).is_some() {
                continue;
            }

            if is_untied {
                already_checked.push(constraints.needs.clone());
            }
            if !fits_now {
                unschedulable.push((task, constraints));
            }
        }
    }

    unschedulable
}

/// Returns the nodes where the pending task would fit if other tasks left, those with the smallest
/// share of reserved capacity first.
fn candidate_nodes<'a>(planner: &mut Planner<'a>, constraints: &Constraints) -> Vec<&'a Node> {
    let mut nodes = Vec::new();
    for node in planner.state.nodes().values() {
        if planner.has_required_metrics(&node.name)
            && is_only_crowded(&planner.snapshot, constraints, node)
        {
            nodes.push(node);
        }
    }
    planner.spend_search_budget(planner.state.nodes().len() / 2);

    nodes.sort_by_cached_key(|node| {
        let reserved = planner.snapshot.reserved(&node.name, Horizon::AfterDepartures);
        reserved.permille(node.info.allocatable())
    });
    nodes
}

/// Whether only the other tasks on a node keep the pending task from fitting there.
fn is_only_crowded(snapshot: &ClusterSnapshot<'_>, constraints: &Constraints, node: &Node) -> bool {
    if !fits_when_empty(&constraints.needs, node)
        || constraints.check_affinity_and_spread(snapshot, node).is_err()
    {
        return false;
    }

    match constraints.check(snapshot, node, Horizon::AfterDepartures) {
        Ok(()) => false,
        Err(blocker) => shortfall(&blocker).is_some(),
    }
}

fn fits_when_empty(needs: &TaskRequirements, node: &Node) -> bool {
    let offered = &node.info.capabilities.counted;

    needs.amounts.fits(node.info.allocatable())
        && needs.counted.iter().all(|(name, amount)| offered.get(name).unwrap_or(&0) >= amount)
}

/// Tries to make a pending task fit on one of `nodes` by migrating other tasks away. Returns
/// whether it has planned that. Otherwise the plan is unchanged.
fn try_fit_by_migration<'a>(
    planner: &mut Planner<'a>,
    pending: &Task,
    constraints: &Constraints,
    nodes: &[&'a Node],
) -> bool {
    // Try the most promising nodes, plus a rotating sample of the rest.
    let (best, rest) = nodes.split_at(nodes.len().min(NODES_TRIED / 2));
    let rest = planner.rotated_if_longer_than(rest.to_vec(), NODES_TRIED / 2);

    for node in best.iter().chain(&rest).take(NODES_TRIED) {
        let reason =
            MigrationReason::Capacity { waiting: pending.id.clone(), node: node.name.clone() };
        // `attempt` works on a copy of the planner, and keeps it only on success.
        let fits = planner.attempt(|trial| {
            vacate(trial, constraints, node, |trial, task| {
                !trial.is_out_of_budget() && migrate_away(trial, task, &reason).is_ok()
            })
        });
        if fits {
            return true;
        }
    }

    false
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
    let priority = state.priority_of(pending);
    if state.workloads().values().all(|workload| workload.spec.priority >= priority) {
        return None;
    }

    let preemptor = Preemptor { state, priority, constraints };
    // Trials are costly, so try a bounded number of nodes, and compare only the first few on which
    // preemption works.
    let best = nodes
        .iter()
        .filter(|node| state.tasks_on(&node.name).any(|task| preemptor.may_preempt(task)))
        .take(8 * NODES_TRIED)
        .filter_map(|node| preemptor.cheapest_trial(planner, node))
        .take(NODES_TRIED)
        .min_by_key(|trial| (trial.priority_max, trial.victims.len()))?;

    let mut planner = best.planner;
    planner.plan.preemptions.push(Preemption {
        pending: pending.id.clone(),
        node: best.node.name.clone(),
        victims: best.victims,
    });
    Some(planner)
}

/// A pending task that may preempt others.
struct Preemptor<'p> {
    state: &'p State,
    priority: i32,
    constraints: &'p Constraints,
}

/// One way to make a pending task fit by preemption.
struct PreemptionTrial<'a> {
    node: &'a Node,
    victims: Vec<TaskId>,
    /// No victim has a higher priority.
    priority_max: i32,
    /// A copy of the planner, in which the victims have left.
    planner: Planner<'a>,
}

impl Preemptor<'_> {
    /// Makes the task fit on a node, with victims of the lowest priority that suffices.
    fn cheapest_trial<'a>(
        &self,
        planner: &Planner<'a>,
        node: &'a Node,
    ) -> Option<PreemptionTrial<'a>> {
        let priorities: BTreeSet<i32> = self
            .state
            .tasks_on(&node.name)
            .filter(|task| self.may_preempt(task))
            .map(|task| self.state.priority_of(task))
            .collect();

        priorities.into_iter().find_map(|priority| self.trial(planner.clone(), node, priority))
    }

    /// Tries to make the task fit on `node` by preempting tasks of at most `priority_max`, within
    /// their disruption budgets.
    fn trial<'a>(
        &self,
        mut planner: Planner<'a>,
        node: &'a Node,
        priority_max: i32,
    ) -> Option<PreemptionTrial<'a>> {
        let mut victims = Vec::new();
        let fits = vacate(&mut planner, self.constraints, node, |planner, task| {
            let is_eligible =
                self.may_preempt(task) && self.state.priority_of(task) <= priority_max;
            if !is_eligible || !planner.budgets.take(task) {
                return false;
            }

            planner.displaced.insert(&task.id);
            planner.snapshot.mark_leaving(task);
            victims.push(task.id.clone());
            true
        });

        if fits { Some(PreemptionTrial { node, victims, priority_max, planner }) } else { None }
    }

    fn may_preempt(&self, task: &Task) -> bool {
        // A victim with volumes would restart on the same node, regardless of anti-affinity.
        let comes_back = self.constraints.avoids(&task.id.workload)
            && self.state.carried_volumes(&task.id).next().is_some();

        self.state.priority_of(task) < self.priority
            && task.migration.is_none()
            && !self.state.is_daemon_task(task)
            && !comes_back
    }
}

/// Removes tasks from a node until the pending task fits, then reserves the capacity for it.
///
/// `constraints` are the pending task's. `try_remove` plans the departure of one of the node's
/// tasks, and returns whether it could.
///
/// Returns whether this yielded a plan. There is none if the pending task needs more than
/// `DISPLACED_MAX` removals, or fits without any. The caller must then discard `planner`, which may
/// hold some of the changes.
fn vacate<'a>(
    planner: &mut Planner<'a>,
    constraints: &Constraints,
    node: &'a Node,
    mut try_remove: impl FnMut(&mut Planner<'a>, &'a Task) -> bool,
) -> bool {
    for removed_count in 0..=DISPLACED_MAX {
        let blocker = match constraints.check(&planner.snapshot, node, Horizon::AfterDepartures) {
            Ok(()) => {
                constraints.reserve(&mut planner.snapshot, &node.name);
                return removed_count > 0;
            }
            Err(blocker) => blocker,
        };

        let mut candidates = displaceable(&planner.snapshot, constraints, node, &blocker);
        candidates.retain(|task| !planner.displaced.contains(&task.id));
        // `any` stops at the first success, so only one task leaves before the node is checked
        // again.
        let has_removed_one = candidates.into_iter().any(|task| try_remove(planner, task));
        if !has_removed_one {
            return false;
        }
    }

    false
}
