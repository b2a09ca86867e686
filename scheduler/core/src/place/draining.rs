//! Drain planning: which tasks leave a node, in which order, and which are blocked.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::checkpoint::CheckpointOrigin;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::spec::{MigrationFallback, NodeLossPolicy};
use dray_model::{Checkpoint, DesiredState, Node, Task, TaskPhase, VolumeId};

use super::replacing::{start_constraints, volume_destination};
use super::room::Room;
use super::transfer::{LinkRates, TransferEstimate};
use super::{
    ClusterSnapshot, MigrationRequest, Ranking, TaskRequirements, TimeSlot, check_migration,
    check_node_matches, check_preflight, check_schedulable, checkpointing, deadline,
    migration_constraints, uncleaned_sources,
};
use crate::checkpoints::chain;
use crate::command::Op;
use crate::disruption_budget::check_disruption_budget;
use crate::migration_group::drain_retries_exhausted;
use crate::outcome::BlockedTask;
use crate::refusal::Refusal;
use crate::state::{State, has_stopped};
use crate::volume_replication::VolumeGroup;

/// The expected outcome of draining a node, given the current state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DrainPlan {
    /// Tasks that will leave the drained node, and slots (task names) whose volumes will leave it
    /// although no task is using them.
    pub leaving: Vec<TaskId>,
    /// Tasks, and idle volumes named by their task, that can't leave the drained node, with the
    /// reasons.
    pub blocked: Vec<BlockedTask>,
    /// The leaving tasks for which an ordinary migration won't do, with the reasons.
    pub fallbacks: BTreeMap<TaskId, (DrainMethod, String)>,
    /// The tasks that could migrate now, with their targets.
    pub transfers: BTreeMap<TaskId, (NodeName, TransferEstimate)>,
}

impl DrainPlan {
    fn add_fallback(&mut self, task: TaskId, method: DrainMethod, reason: &str) {
        self.leaving.push(task.clone());
        self.fallbacks.insert(task, (method, reason.into()));
    }
}

/// What a drain does instead of an ordinary migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainMethod {
    PostCopy,
    Checkpoint,
    Restart,
    Stop,
    /// Nothing else is allowed, so the task migrates last.
    Late,
    /// Volumes leave that no running task uses.
    MoveVolumes,
    /// The task has exited, and the drain only waits until its sidecars have stopped.
    Finish,
}

/// How a task can leave its node now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Departure {
    Migrate,
    /// By an incremental checkpoint on top of this one.
    Checkpoint(CheckpointName),
    /// By a restart, for this reason.
    Restart(String),
    /// By stopping until a maintenance has released the node, for this reason.
    Stop(String),
    /// By a migration, once other tasks have left the target.
    MakeRoom(Room),
}

impl Departure {
    /// Adds the departure to a projection of the cluster.
    pub(crate) fn simulate_in(
        &self,
        snapshot: &mut ClusterSnapshot<'_>,
        task: &Task,
        target: &NodeName,
    ) {
        if let Departure::MakeRoom(room) = self {
            room.simulate_in(snapshot);
        }
        snapshot.migrate(task, target);
    }
}

/// Simulates a whole drain, with the same order and target choices as a real drain. The plan lists
/// everything by task name, including volumes and checkpoints that leave without a running task.
pub fn plan_drain(mut snapshot: ClusterSnapshot<'_>, node: &NodeName) -> DrainPlan {
    let state = snapshot.state();
    let mut plan = DrainPlan::default();

    for (volume, blocker) in idle_volumes_to_drain(state, node) {
        let task = volume.task.clone();
        match blocker {
            // The task may run on the node too, and be blocked.
            None if volume.is_detached() => {
                let reason = format!("the detached volume {volume} is on the node");
                plan.add_fallback(task, DrainMethod::MoveVolumes, &reason);
            }
            None => {
                let reason = "the task doesn't run on the node, but has volumes there";
                plan.add_fallback(task, DrainMethod::MoveVolumes, reason);
            }
            Some(reason) => plan.blocked.push(BlockedTask { task, reason }),
        }
    }
    // A task that leaves by a checkpoint counts as leaving until another node has the file.
    for checkpoint in checkpoints_to_copy(state, node) {
        let reason = "its checkpoint has yet to reach another node";
        plan.add_fallback(checkpoint.subject.task.clone(), DrainMethod::Checkpoint, reason);
    }

    let rates = LinkRates::of(state);
    // A time slot is one running task's turn in the drain, with its share of the deadline.
    for slot in time_slots(&snapshot, node, state.clock_ms()) {
        let task = slot.task.id.clone();
        if idle_departure(&snapshot, slot.task).is_some() {
            plan.add_fallback(task, DrainMethod::Restart, "the task isn't running");
            continue;
        }

        if state.is_finishing(slot.task) {
            let reason = "the task has exited, and its sidecars are stopping";
            plan.add_fallback(task, DrainMethod::Finish, reason);
            continue;
        }

        let departure = match simulate_departure(&mut snapshot, &slot) {
            Ok(departure) => departure,
            Err(refusal) => {
                plan.blocked.push(BlockedTask { task, reason: refusal.to_string() });
                continue;
            }
        };

        // The plan says how the task itself leaves, even if it has detached volumes here too.
        plan.fallbacks.remove(&task);
        plan.leaving.push(task.clone());

        // The task will leave, but there may be no target to choose for it now.
        let Some((how, target)) = departure else { continue };
        if how == Departure::Migrate {
            let estimate = deadline::estimate(&snapshot, &rates, slot.task, Some(&target));
            plan.transfers.insert(task.clone(), (target, estimate));
        }
        if let Some(method_and_reason) = deviation_from_precopy(&slot, how) {
            plan.fallbacks.insert(task, method_and_reason);
        }
    }

    plan.blocked.sort_by(|one, other| one.task.cmp(&other.task));
    plan.leaving.sort();

    // A task's name can appear more than once, because its detached volumes leave separately.
    plan.leaving.dedup();
    plan
}

/// Returns how a task leaves and why, unless it leaves by an ordinary migration in time.
fn deviation_from_precopy(
    slot: &TimeSlot<'_>,
    departure: Departure,
) -> Option<(DrainMethod, String)> {
    Some(match departure {
        Departure::Restart(why) => (DrainMethod::Restart, why),
        Departure::Stop(why) => (DrainMethod::Stop, why),
        Departure::MakeRoom(_) => return None,
        Departure::Checkpoint(_) => (DrainMethod::Checkpoint, too_slow(slot)),
        Departure::Migrate if slot.is_late => (DrainMethod::Late, too_slow(slot)),
        Departure::Migrate if slot.overrides.mode.is_some() => {
            (DrainMethod::PostCopy, too_slow(slot))
        }
        Departure::Migrate => return None,
    })
}

fn too_slow(slot: &TimeSlot<'_>) -> String {
    let pass = humantime::format_duration(Duration::from_secs(slot.transfer.as_secs() + 1));
    format!("pre-copy may miss the deadline, with up to {pass} for one pass")
}

/// Whether a task can't leave a node until others of its workload are available.
pub(crate) fn waits_for_budget(state: &State, node: &NodeName) -> bool {
    to_drain(state, node).into_iter().any(|task| check_disruption_budget(state, task).is_err())
}

/// Returns the tasks that a drain must remove, in their order.
pub(crate) fn time_slots<'a>(
    snapshot: &ClusterSnapshot<'a>,
    node: &NodeName,
    now_ms: u64,
) -> Vec<TimeSlot<'a>> {
    let tasks = to_drain(snapshot.state(), node);
    match snapshot.state().node(node).and_then(|node| node.drain_deadline) {
        Some(until) => deadline::schedule(
            snapshot,
            tasks,
            Duration::from_millis(until.at_ms.saturating_sub(now_ms)),
            now_ms,
        ),
        None => deadline::slots_without_time_limit(snapshot, tasks),
    }
}

/// Returns the checkpoints by which tasks are leaving a node, until a node that stays has them.
fn checkpoints_to_copy<'a>(
    state: &'a State,
    node: &'a NodeName,
) -> impl Iterator<Item = &'a Checkpoint> {
    let suspended = state.tasks_on(node).filter_map(|task| task.suspended.as_ref());
    let restoring = state.restoring().map(|(_, name)| name);

    suspended
        .chain(restoring)
        .filter_map(|name| state.checkpoint(name))
        .filter(|checkpoint| checkpoint.is_by_drain())
        .filter(move |last| chain(state, last).any(|link| depends_on_node(state, link, node)))
}

/// Whether `node` holds a checkpoint's file, and no node that stays does.
fn depends_on_node(state: &State, checkpoint: &Checkpoint, node: &NodeName) -> bool {
    let mut holders = checkpoint.holders.iter().filter_map(|name| state.node(name));
    checkpoint.holders.contains(node)
        && !holders.any(|holder| holder.is_ready() && !holder.draining)
}

/// Returns the tasks that a drain must remove: all except stopped tasks and daemon tasks. Those
/// that need the most memory come first, while other nodes still have capacity for them.
pub(crate) fn to_drain<'a>(state: &'a State, node: &NodeName) -> Vec<&'a Task> {
    let mut tasks: Vec<_> = state
        .tasks_on(node)
        .filter(|task| !has_stopped(task) && !state.is_daemon_task(task))
        .collect();
    tasks.sort_by_cached_key(|task| Reverse(state.needs(&task.id).memory_bytes));
    tasks
}

/// Returns the first volume of each group on a draining node that must move on its own because no
/// running task will take it along, with the reason why it can't move, if any.
fn idle_volumes_to_drain(state: &State, node: &NodeName) -> Vec<(VolumeId, Option<String>)> {
    VolumeGroup::on_node(state, node)
        .filter(|group| group.is_idle() && group.must_leave())
        .map(|group| (group.first().id.clone(), move_blocker(state, &group)))
        .collect()
}

fn move_blocker(state: &State, group: &VolumeGroup<'_>) -> Option<String> {
    let volume = group.first();
    let why = if !state.is_ready(&volume.node) {
        "its node is lost"
    } else if !state.nodes().values().any(|other| group.may_move_to(other)) {
        "no schedulable node has enough disk space and the required labels"
    } else {
        volume.replication_error.as_deref()?
    };

    Some(format!("volume {} can't be migrated: {why}", volume.id))
}

/// Checks that a drain will remove a task from its node, now or later, and reserves capacity on the
/// target. Returns `None` if the task is blocked only for now.
///
/// # Errors
/// The reason why the task can't leave the node.
fn simulate_departure(
    snapshot: &mut ClusterSnapshot<'_>,
    slot: &TimeSlot<'_>,
) -> Result<Option<(Departure, NodeName)>, Refusal> {
    check_disruption_budget(snapshot.state(), slot.task)?;
    match departure(snapshot, slot) {
        Ok((how, target)) => {
            how.simulate_in(snapshot, slot.task, &target);
            Ok(Some((how, target)))
        }
        Err(refusal) if is_transient(snapshot.state(), slot.task, &refusal) => Ok(None),
        Err(refusal) => Err(refusal),
    }
}

/// Decides how a task leaves its node now, and returns the node that has room for it. In order of
/// preference, the task migrates, waits for other tasks to make room for its migration, or falls
/// back to a restart or a stop. `slot` is the task's turn in the drain, which is *late* if a
/// migration would miss the drain's deadline.
///
/// # Errors
/// The reason why the task can't migrate, if it has no other way.
pub(crate) fn departure(
    snapshot: &mut ClusterSnapshot<'_>,
    slot: &TimeSlot<'_>,
) -> Result<(Departure, NodeName), Refusal> {
    let state = snapshot.state();
    let task = slot.task;
    let request =
        MigrationRequest { overrides: &slot.overrides, ..MigrationRequest::new(&task.id) };

    let refusal = match migration_target(snapshot, slot, request) {
        Ok(target) if slot.is_late => return Ok(late_departure(snapshot, slot, target)),
        Ok(target) => return Ok((Departure::Migrate, target)),
        Err(refusal) => refusal,
    };
    // The task will soon be gone or able to migrate, which is better than any fallback.
    if is_transient(state, task, &refusal) {
        return Err(refusal);
    }

    // Making room keeps the task's memory, so it is preferred to a restart or a stop. But the
    // search for room changes the snapshot, so compute the fallback before it.
    let fallback = match restart_target(snapshot, task) {
        Some(target) => Some((Departure::Restart(refusal.to_string()), target)),
        None => stop_for_maintenance(state, task, &refusal),
    };

    let lacks_room = matches!(refusal, Refusal::NoTarget { .. }) && check_preflight(task).is_ok();
    if lacks_room && let Some(departure) = make_room(snapshot, task, request) {
        return Ok(departure);
    }

    fallback.ok_or(refusal)
}

fn migration_target(
    snapshot: &ClusterSnapshot<'_>,
    slot: &TimeSlot<'_>,
    request: MigrationRequest<'_>,
) -> Result<NodeName, Refusal> {
    if let Some(refusal) = drain_retries_exhausted(snapshot.state(), slot.task) {
        return Err(refusal);
    }

    let feasible = check_migration(snapshot, request)?;
    if slot.heeds_preflight_blocker {
        check_preflight(slot.task)?;
    }
    Ok(feasible.target)
}

/// Decides how a task leaves if its migration to `target` would miss the drain's deadline.
fn late_departure(
    snapshot: &ClusterSnapshot<'_>,
    slot: &TimeSlot<'_>,
    target: NodeName,
) -> (Departure, NodeName) {
    if let Some(base) = checkpoint_base(snapshot.state(), slot.task) {
        return (Departure::Checkpoint(base), target);
    }

    match restart_target(snapshot, slot.task) {
        Some(other) => (Departure::Restart(too_slow(slot)), other),
        None => (Departure::Migrate, target),
    }
}

fn make_room(
    snapshot: &mut ClusterSnapshot<'_>,
    task: &Task,
    request: MigrationRequest<'_>,
) -> Option<(Departure, NodeName)> {
    let (constraints, ..) = migration_constraints(snapshot, request).ok()?;
    let room = Room::find(snapshot, task, &constraints)?;
    let target = room.node.clone();
    Some((Departure::MakeRoom(room), target))
}

/// Has a task stop during its node's maintenance, if that is allowed and it can start there again.
fn stop_for_maintenance(
    state: &State,
    task: &Task,
    refusal: &Refusal,
) -> Option<(Departure, NodeName)> {
    let node = state.node_of(task).filter(|node| node.is_ready())?;
    let spec = &state.workload(&task.id.workload)?.spec;
    let is_allowed =
        node.outage?.allow_stop || spec.migration.fallback == MigrationFallback::Restart;
    let can_return = check_node_matches(&TaskRequirements::of_spec(spec), node).is_ok();

    (is_allowed && can_return).then(|| (Departure::Stop(refusal.to_string()), node.name.clone()))
}

/// Whether a refusal to migrate passes by itself: afterwards the task is gone or can migrate.
fn is_transient(state: &State, task: &Task, refusal: &Refusal) -> bool {
    let is_busy = matches!(
        refusal,
        Refusal::AlreadyMigrating { .. }
            | Refusal::Stopping { .. }
            | Refusal::BeingCheckpointed { .. }
            | Refusal::NotRunning { phase: TaskPhase::Preparing, .. }
    );

    // A task that never migrates is refused for that reason first.
    let is_stopping =
        task.desired == DesiredState::Stop || task.observed.phase == TaskPhase::Stopping;
    is_busy
        || (is_stopping && state.node_of(task).is_some_and(Node::is_ready))
        || (matches!(refusal, Refusal::NoTarget { .. }) && is_being_cleaned_up(state, task))
}

/// Returns the node on which a task would restart, if its workload allows that. Volumes and host
/// paths keep a task on its node.
fn restart_target(snapshot: &ClusterSnapshot<'_>, task: &Task) -> Option<NodeName> {
    let state = snapshot.state();
    let spec = &state.workload(&task.id.workload)?.spec;
    let is_anonymous =
        |name: &str| spec.template.volumes().any(|one| one.anonymous && one.name == name);
    let has_volumes = spec.has_lasting_volumes()
        || state.carried_volumes(&task.id).any(|volume| !is_anonymous(&volume.id.name));
    if spec.migration.fallback != MigrationFallback::Restart
        || has_volumes
        || !state.node_of(task)?.is_ready()
    {
        return None;
    }

    // A task that is pinned to its node would only start there again.
    let ranking = Ranking::new(snapshot, start_constraints(snapshot, task, spec));
    let other = ranking.nodes().find(|node| Some(&node.name) != task.node.as_ref());
    other.map(|node| node.name.clone())
}

/// Returns the periodic checkpoint on top of which a task can leave by an incremental checkpoint,
/// so that only its changes since then have to be sent.
///
/// That is its latest one, which must be from the current epoch and still on the task's node. Only
/// a task at the current revision with `onNodeLoss: restore` leaves this way, and a drain doesn't
/// try again after a failure.
fn checkpoint_base(state: &State, task: &Task) -> Option<CheckpointName> {
    let workload = state.workload(&task.id.workload)?;
    let node = state.node_of(task)?;
    if workload.spec.node_loss() != NodeLossPolicy::Restore || task.revision != workload.revision {
        return None;
    }

    let periodic: Vec<&Checkpoint> = state
        .checkpoints()
        .values()
        .filter(|checkpoint| {
            checkpoint.subject.task == task.id && checkpoint.reason == CheckpointOrigin::Policy
        })
        .collect();
    let has_failed_in_this_drain = periodic.iter().any(|checkpoint| {
        checkpoint.is_by_drain()
            && checkpoint.failure.is_some()
            && checkpoint.created_ms >= node.draining_since_ms
    });
    if has_failed_in_this_drain {
        return None;
    }

    let latest = periodic
        .into_iter()
        .filter(|checkpoint| {
            checkpoint.is_ready() && checkpoint.epoch == task.epoch && !checkpoint.deleted
        })
        .max_by_key(|checkpoint| checkpoint.created_ms)?;
    let is_usable = latest.holders.contains(&node.name)
        && checkpointing::check(state, &task.id, Some(&latest.name)).is_ok();
    if is_usable { Some(latest.name.clone()) } else { None }
}

/// Whether a schedulable node has yet to clean up after an earlier migration of the task.
fn is_being_cleaned_up(state: &State, task: &Task) -> bool {
    let open =
        |name: &NodeName| state.node(name).is_some_and(|node| check_schedulable(node).is_ok());
    uncleaned_sources(state, &task.id).iter().any(|(name, _)| open(name))
}

/// Returns the command that takes a failed or crash-looping task off a draining node. It has no
/// processes to migrate, so it is stopped, and its volumes are moved.
pub(crate) fn idle_departure(snapshot: &ClusterSnapshot<'_>, task: &Task) -> Option<Op> {
    if is_crashing(task) { stop_and_move(snapshot, task) } else { None }
}

pub(crate) fn is_crashing(task: &Task) -> bool {
    matches!(task.observed.phase, TaskPhase::BackOff | TaskPhase::Failed)
}

/// Returns the command that stops a task and moves its volumes, unless they have nowhere to go.
pub(crate) fn stop_and_move(snapshot: &ClusterSnapshot<'_>, task: &Task) -> Option<Op> {
    let state = snapshot.state();
    let stop = Op::StopTask { task: task.id.clone() };
    let Some(volume) = state.carried_volumes(&task.id).next() else { return Some(stop) };
    // After a failed move, the task has started here again.
    if volume.replication_error.is_some() {
        return None;
    }

    let node = volume_destination(snapshot, task, &state.workload(&task.id.workload)?.spec)?;
    Some(Op::Batch { steps: vec![stop, Op::MoveVolume { id: volume.id.clone(), node }] })
}

#[cfg(test)]
mod tests {
    use dray_model::Volume;

    use super::*;
    use crate::command::ImportedVolume;
    use crate::testing::{cluster, run};

    #[test]
    fn plan_names_a_detached_volume() {
        let mut state = cluster(2);
        let node: NodeName = "node-1".parse().unwrap();
        let task: TaskId = "db-0".parse().unwrap();
        let volumes = vec![ImportedVolume {
            id: "db-0/data".parse().unwrap(),
            dir: "db-0.data.1@1".parse().unwrap(),
            size_bytes: 1,
        }];
        run(&mut state, Op::ImportVolume { node: node.clone(), volumes }).unwrap();
        let volume = state.volumes().of_slot(&task).next().unwrap().clone();
        state.remove_volume(&volume.id);
        let id = "db-0/data.1".parse().unwrap();
        state.put_volume(Volume { id, reserved_bytes: 0, ..volume });
        run(&mut state, Op::Drain { node: node.clone() }).unwrap();

        let plan = plan_drain(ClusterSnapshot::new(&state), &node);

        assert_eq!(plan.fallbacks[&task].1, "the detached volume db-0/data.1 is on the node");
    }
}
