//! What a drain takes away from its node, in which order, and what has to stay.

use super::{Room, Wish, check_move_within, check_open, leftovers};
use crate::moves::given_up;
use crate::outcome::Blocked;
use crate::refusal::Refusal;
use crate::replication::VolumeGroup;
use crate::spares::check_serving;
use crate::state::{State, has_stopped};
use dray_model::ids::{NodeName, TaskId};
use dray_model::spec::MigrationOverrides;
use dray_model::{Task, TaskPhase};
use std::cmp::Reverse;

/// How a drain will go, as things are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainPlan {
    /// The tasks, and the slots of idle volumes, that will leave.
    pub moving: Vec<TaskId>,
    /// Those that can't.
    pub blocked: Vec<Blocked>,
}

/// Plays a whole drain through, with the order and the choices of the real one.
pub fn plan_drain(mut room: Room<'_>, node: &NodeName) -> DrainPlan {
    let (state, mut plan) = (room.state(), DrainPlan::default());
    let check =
        |task: &Task| (task.id.clone(), check_leaves(&mut room, task).err().map(|why| why.to_string()));
    for (task, blocker) in
        to_drain(state, node).into_iter().map(check).chain(idle_volumes_to_drain(state, node))
    {
        match blocker {
            None => plan.moving.push(task),
            Some(reason) => plan.blocked.push(Blocked { task, reason }),
        }
    }
    plan.blocked.sort_by(|one, other| one.task.cmp(&other.task));
    plan.moving.sort();
    // A slot may have left volumes behind.
    plan.moving.dedup();
    plan
}

/// The tasks that a drain has to take away: all but those that have ended, and those that belong to the node. The largest is
/// first, while there is still capacity for it.
pub(crate) fn to_drain<'a>(state: &'a State, node: &NodeName) -> Vec<&'a Task> {
    let mut tasks: Vec<_> =
        state.tasks_on(node).filter(|task| !has_stopped(task) && !state.is_seated(task)).collect();
    tasks.sort_by_cached_key(|task| Reverse(state.needs(&task.id).memory_bytes));
    tasks
}

/// The slots with volumes on a draining node that no running task carries away, each with what keeps them there, if anything.
fn idle_volumes_to_drain(state: &State, node: &NodeName) -> Vec<(TaskId, Option<String>)> {
    let idle = VolumeGroup::on_node(state, node).filter(|group| group.is_idle() && group.must_leave());
    let blocker = |group: &VolumeGroup<'_>| {
        let why = if !state.is_ready(node) {
            "its node is lost"
        } else if !state.nodes().values().any(|other| group.may_move_to(other)) {
            "no open node has the disk capacity and the labels for it"
        } else {
            group.first().replication_error.as_deref()?
        };
        Some(format!("volume {} can't be moved: {why}", group.first().id))
    };
    idle.map(|group| (group.first().id.task.clone(), blocker(&group))).collect()
}

/// Whether draining its node takes a task away from it, now or later; takes the room that it will need.
///
/// # Errors
/// What keeps it there.
fn check_leaves(room: &mut Room<'_>, task: &Task) -> Result<(), Refusal> {
    if has_nothing_to_carry(room.state(), task) {
        return Ok(());
    }
    if let Some(failed) = given_up(room.state(), task) {
        return Err(failed);
    }
    check_serving(room.state(), task)?;
    let overrides = MigrationOverrides::default();
    match check_move_within(room, Wish { task: &task.id, target: None, overrides: &overrides }) {
        Ok(way) => {
            room.migrate(task, &way.target);
            Ok(())
        }
        // All of this is over some time; then the task is gone, or moves.
        Err(
            Refusal::AlreadyMoving { .. }
            | Refusal::Stopping { .. }
            | Refusal::BeingCheckpointed { .. }
            | Refusal::NotRunning { phase: TaskPhase::Preparing, .. },
        ) => Ok(()),
        Err(Refusal::NoTarget { .. }) if is_being_cleaned_up(room.state(), task) => Ok(()),
        Err(refusal) => Err(refusal),
    }
}

/// Whether a node that is open for the task has yet to clean up after its last stay there.
fn is_being_cleaned_up(state: &State, task: &Task) -> bool {
    let open = |name: &NodeName| state.node(name).is_some_and(|node| check_open(node).is_ok());
    leftovers(state, &task.id).iter().any(|(name, _)| open(name))
}

/// Whether a task loses nothing by being started anew on another node: it has failed, or waits to be started again, and has no
/// volumes.
pub(crate) fn has_nothing_to_carry(state: &State, task: &Task) -> bool {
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
