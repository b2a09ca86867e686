//! Drain planning: which tasks leave a node, in which order, and which are blocked.

use super::{ClusterSnapshot, MigrationRequest, check_migration, check_schedulable, leftovers};
use crate::disruption_budget::check_disruption_budget;
use crate::migration_group::drain_retries_exhausted;
use crate::outcome::BlockedTask;
use crate::refusal::Refusal;
use crate::replication::VolumeGroup;
use crate::state::{State, has_stopped};
use dray_model::ids::{NodeName, TaskId};
use dray_model::{Task, TaskPhase};
use std::cmp::Reverse;

/// The expected outcome of draining a node, given the current state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainPlan {
    /// Tasks that will leave the drained node, and slots (task names) whose volumes will leave it although no
    /// task is using them.
    pub leaving: Vec<TaskId>,
    /// Tasks, and idle volumes named by their task, that can't leave the drained node, with the reasons.
    pub blocked: Vec<BlockedTask>,
}

/// Simulates a whole drain, with the same order and target choices as a real drain.
pub fn plan_drain(mut snapshot: ClusterSnapshot<'_>, node: &NodeName) -> DrainPlan {
    let (state, mut plan) = (snapshot.state(), DrainPlan::default());
    let check =
        |task: &Task| (task.id.clone(), check_leaves(&mut snapshot, task).err().map(|why| why.to_string()));
    let tasks = to_drain(state, node).into_iter().map(check);
    for (task, blocker) in tasks.chain(idle_volumes_to_drain(state, node)) {
        match blocker {
            None => plan.leaving.push(task),
            Some(reason) => plan.blocked.push(BlockedTask { task, reason }),
        }
    }
    plan.blocked.sort_by(|one, other| one.task.cmp(&other.task));
    plan.leaving.sort();
    // A slot can appear more than once if it has detached volumes.
    plan.leaving.dedup();
    plan
}

/// Returns the tasks that a drain must remove: all except stopped tasks and daemon tasks. Those that need the
/// most memory come first, while other nodes still have capacity for them.
pub(crate) fn to_drain<'a>(state: &'a State, node: &NodeName) -> Vec<&'a Task> {
    let mut tasks: Vec<_> =
        state.tasks_on(node).filter(|task| !has_stopped(task) && !state.is_daemon_task(task)).collect();
    tasks.sort_by_cached_key(|task| Reverse(state.needs(&task.id).memory_bytes));
    tasks
}

/// Returns the slots (task names) on a draining node whose volumes must move on their own because no running
/// task will take them along, each with the reason why they can't move, if any.
fn idle_volumes_to_drain(state: &State, node: &NodeName) -> Vec<(TaskId, Option<String>)> {
    let idle = VolumeGroup::on_node(state, node).filter(|group| group.is_idle() && group.must_leave());
    let blocker = |group: &VolumeGroup<'_>| {
        let why = if !state.is_ready(node) {
            "its node is lost"
        } else if !state.nodes().values().any(|other| group.may_move_to(other)) {
            "no schedulable node has enough disk space and the required labels"
        } else {
            group.first().replication_error.as_deref()?
        };
        Some(format!("volume {} can't be migrated: {why}", group.first().id))
    };
    idle.map(|group| (group.first().id.task.clone(), blocker(&group))).collect()
}

/// Checks that a drain will remove a task from its node, now or later, and reserves capacity on the target.
///
/// # Errors
/// The reason why the task can't leave the node.
fn check_leaves(snapshot: &mut ClusterSnapshot<'_>, task: &Task) -> Result<(), Refusal> {
    if has_no_state_to_migrate(snapshot.state(), task) {
        return Ok(());
    }
    if let Some(failed) = drain_retries_exhausted(snapshot.state(), task) {
        return Err(failed);
    }
    check_disruption_budget(snapshot.state(), task)?;
    match check_migration(snapshot, MigrationRequest::new(&task.id)) {
        Ok(feasible) => {
            snapshot.migrate(task, &feasible.target);
            Ok(())
        }
        // These conditions are transient: afterwards the task is gone or can migrate.
        Err(
            Refusal::AlreadyMigrating { .. }
            | Refusal::Stopping { .. }
            | Refusal::BeingCheckpointed { .. }
            | Refusal::NotRunning { phase: TaskPhase::Preparing, .. },
        ) => Ok(()),
        Err(Refusal::NoTarget { .. }) if is_being_cleaned_up(snapshot.state(), task) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Whether a schedulable node has yet to clean up after an earlier migration of the task.
fn is_being_cleaned_up(state: &State, task: &Task) -> bool {
    let open = |name: &NodeName| state.node(name).is_some_and(|node| check_schedulable(node).is_ok());
    leftovers(state, &task.id).iter().any(|(name, _)| open(name))
}

/// Whether a task can restart on another node without losing state: it has failed or is in restart backoff,
/// and has no volumes.
pub(crate) fn has_no_state_to_migrate(state: &State, task: &Task) -> bool {
    match task.observed.phase {
        TaskPhase::BackOff | TaskPhase::Failed => state.carried_volumes(&task.id).next().is_none(),
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::Running
        | TaskPhase::Stopping
        | TaskPhase::Exited
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
}
