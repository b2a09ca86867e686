//! Frees capacity on a node for a task that is still running elsewhere.

use dray_model::ids::{NodeName, TaskId};
use dray_model::{DesiredState, Node, Task};

use super::{
    ClusterSnapshot, Constraints, Horizon, MigrationRequest, check_migration, check_preflight,
};
use crate::disruption_budget::DisruptionBudgets;
use crate::refusal::PlacementBlocker;
use crate::state::{ResourceClaim, has_stopped};

/// Maximum number of tasks migrated or preempted for one other task. More would fit larger tasks,
/// but disturb more of the others.
pub(crate) const DISPLACED_MAX: usize = 8;
/// Number of nodes on which one search tries to free capacity. More would find rarer solutions, but
/// lengthen a planning pass in a full cluster.
const NODES_TRIED: usize = 8;
/// Number of failed searches after which a planning pass stops searching. Few, because the next
/// would probably fail too.
const FAILED_SEARCHES_MAX: u32 = 4;

/// What must leave a node for a task to fit there. Nothing, if enough is leaving already.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Room {
    pub(crate) node: NodeName,
    pub(crate) migrations: Vec<(TaskId, NodeName)>,
    pub(crate) victims: Vec<TaskId>,
}

impl Room {
    /// Finds a node on which `task` fits once other tasks have left, and returns which must leave.
    /// Tries migrations alone first, and then also preempts tasks of a lower priority.
    pub(crate) fn find(
        snapshot: &mut ClusterSnapshot<'_>,
        task: &Task,
        constraints: &Constraints,
    ) -> Option<Room> {
        // Failed searches are costly, and in a full cluster the next would probably fail too.
        if snapshot.failed_searches >= FAILED_SEARCHES_MAX {
            return None;
        }
        // Count the capacity of stopping tasks as free, so that no task is displaced needlessly.
        snapshot.mark_stopping_as_leaving();

        let state = snapshot.state();
        // Collect the nodes where only other tasks are in the way, the least reserved first.
        let mut crowded_nodes = Vec::new();
        for node in state.nodes().values() {
            if constraints.needs.source_node.as_ref() == Some(&node.name) {
                continue;
            }

            match constraints.check(snapshot, node, Horizon::AfterDepartures) {
                // Enough is leaving that node already.
                Ok(()) => return Some(Room::on(node)),
                Err(blocker) => {
                    let departures_help = shortfall(&blocker).is_some();
                    if departures_help && constraints.needs.amounts.fits(node.info.allocatable()) {
                        crowded_nodes.push(node);
                    }
                }
            }
        }
        crowded_nodes.sort_by_cached_key(|node| {
            snapshot
                .reserved(&node.name, Horizon::AfterDepartures)
                .permille(node.info.allocatable())
        });

        // No priority is below `i32::MIN`, so the first round preempts nothing.
        for preempt_below in [i32::MIN, state.priority_of(task)] {
            for node in crowded_nodes.iter().take(NODES_TRIED) {
                if let Some(room) =
                    Room::vacate(snapshot.clone(), task, constraints, node, preempt_below)
                {
                    return Some(room);
                }
            }
        }

        snapshot.failed_searches += 1;
        None
    }

    /// Adds the departures to a projection of the cluster.
    pub(crate) fn simulate_in(&self, snapshot: &mut ClusterSnapshot<'_>) {
        let state = snapshot.state();
        for (task, target) in
            self.migrations.iter().filter_map(|(id, target)| Some((state.task(id)?, target)))
        {
            snapshot.migrate(task, target);
        }

        for victim in self.victims.iter().filter_map(|id| state.task(id)) {
            snapshot.mark_leaving(victim);
        }
    }

    fn on(node: &Node) -> Room {
        Room { node: node.name.clone(), migrations: Vec::new(), victims: Vec::new() }
    }

    /// Plans which tasks leave `node` so that `task` fits, by taking them off one at a time in
    /// `trial`, a scratch copy of the cluster. Each step migrates a task if any can migrate, and
    /// otherwise preempts one with a priority below `preempt_below`. Returns `None` if neither is
    /// possible, or if too many tasks would have to leave.
    fn vacate(
        mut trial: ClusterSnapshot<'_>,
        task: &Task,
        constraints: &Constraints,
        node: &Node,
        preempt_below: i32,
    ) -> Option<Room> {
        let state = trial.state();
        let mut budgets = DisruptionBudgets::new(state);
        let mut room = Room::on(node);

        // The extra iteration checks whether the last departure was enough.
        for _ in 0..=DISPLACED_MAX {
            let blocker = match constraints.check(&trial, node, Horizon::AfterDepartures) {
                Ok(()) => return Some(room),
                Err(blocker) => blocker,
            };

            let mut candidates = displaceable(&trial, constraints, node, &blocker);
            candidates.retain(|other| {
                other.id != task.id
                    && !trial.is_leaving(other)
                    && !state.is_daemon_task(other)
                    && budgets.allows(other)
            });

            // The candidates that best cover the shortfall come first. Only a few are tried,
            // because each try searches the cluster for a target.
            let migration = candidates
                .iter()
                .take(DISPLACED_MAX)
                .find_map(|other| Some((other, automatic_target(&trial, other)?)));
            if let Some((other, target)) = migration {
                budgets.take(other);
                trial.migrate(other, &target);
                room.migrations.push((other.id.clone(), target));
            } else {
                let victim =
                    candidates.iter().find(|other| state.priority_of(other) < preempt_below)?;
                budgets.take(victim);
                trial.mark_leaving(victim);
                room.victims.push(victim.id.clone());
            }
        }

        None
    }
}

/// Returns the node to which a task may migrate now although nobody has asked for that.
pub(crate) fn automatic_target(snapshot: &ClusterSnapshot<'_>, task: &Task) -> Option<NodeName> {
    let state = snapshot.state();
    let is_allowed = state.workload(&task.id.workload)?.spec.migration.automatic;
    let is_due =
        task.migration_history.urgent_retry_ms().is_some_and(|at_ms| at_ms <= snapshot.now_ms())
            || task.migration_history.backoff_ms(snapshot.now_ms()) == 0;
    if !is_allowed || !is_due || check_preflight(task).is_err() {
        return None;
    }

    Some(check_migration(snapshot, MigrationRequest::new(&task.id)).ok()?.target)
}

/// Like [`relieving`], without the tasks that the newcomer must run with.
pub(crate) fn displaceable<'a>(
    snapshot: &ClusterSnapshot<'a>,
    constraints: &Constraints,
    node: &Node,
    blocker: &PlacementBlocker,
) -> Vec<&'a Task> {
    let mut tasks = relieving(snapshot, node, blocker);
    tasks.retain(|task| !constraints.depends_on_last(snapshot, &node.name, &task.id.workload));
    tasks
}

/// Returns the tasks whose departure would lessen a node's shortfall: first the smallest that
/// covers it, or else the largest.
pub(crate) fn relieving<'a>(
    snapshot: &ClusterSnapshot<'a>,
    node: &Node,
    blocker: &PlacementBlocker,
) -> Vec<&'a Task> {
    let state = snapshot.state();
    let Some((missing, frees)) = shortfall(blocker) else { return Vec::new() };

    let present = state
        .tasks_on(&node.name)
        .filter(|task| task.desired == DesiredState::Run && !has_stopped(task))
        .filter(|task| !state.is_finishing(task));
    let mut tasks: Vec<_> = present.filter(|task| frees(state.claim(task)) > 0).collect();
    tasks.sort_by_cached_key(|task| {
        let freed = frees(state.claim(task));
        (freed < missing, freed.abs_diff(missing), state.priority_of(task))
    });
    tasks
}

/// Computes how much of the missing resource a task frees by leaving its node.
type FreedAmountFn<'o> = Box<dyn Fn(ResourceClaim<'_>) -> u64 + 'o>;

/// Returns how much of a resource a node lacks according to a placement blocker, and a function for
/// how much of it a leaving task frees. `None` if removing tasks can't clear the blocker.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other blockers are properties of the node")]
pub(crate) fn shortfall(blocker: &PlacementBlocker) -> Option<(u64, FreedAmountFn<'_>)> {
    Some(match blocker {
        PlacementBlocker::Cpu { needs, free } => {
            (needs.0 - free.0, Box::new(|claim| claim.amounts.cpu_millis))
        }
        PlacementBlocker::Memory { needs, free } => {
            (needs.0 - free.0, Box::new(|claim| claim.amounts.memory_bytes))
        }
        PlacementBlocker::Pids { needs, free } => {
            (needs - free, Box::new(|claim| claim.amounts.pids))
        }
        PlacementBlocker::Counted { resource, needs, free } => {
            (needs - free, Box::new(|claim| claim.counted.get(resource).copied().unwrap_or(0)))
        }
        PlacementBlocker::AntiAffinity { workload } => {
            (1, Box::new(move |claim| (claim.workload == workload).into()))
        }
        _ => return None,
    })
}
