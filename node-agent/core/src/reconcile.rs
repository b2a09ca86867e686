//! Compares the node's assignment (desired state) with the observed state and decides the next
//! action for each task instance. Has no side effects, so it is safe to call at any time.
//!
//! An *instance* is a task at one epoch on this node. A *worker* is the background job that carries
//! out an action. `Next::Settled` means that there is nothing to do until the assignment or the
//! observed state changes.

mod started;

use std::collections::BTreeSet;
use std::time::Duration;

use dray_model::assignment::{
    Assignment, CheckpointAction, CheckpointAssignment, MigrationAssignment, TaskAssignment,
};
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use dray_model::migration::{MigrationPhase, Side};
use dray_model::task::DesiredState;
pub use started::mark_started;

use crate::multi_container::SidecarNeed;
use crate::observed::{Instance, InstanceStage, ObservedState, PauseState};

/// An operation that a background worker performs on a task's containers. Every action is
/// idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum InstanceAction {
    /// Create and start the container, after removing any leftovers of an earlier run.
    Start(TaskAssignment),
    /// Send the stop signal, and kill the container after the grace period.
    Stop {
        /// Name of the stop signal. Defaults to the container image's.
        signal: Option<String>,
        /// How long to wait after the stop signal before killing the container.
        grace: Duration,
    },
    /// Stop the named sidecar while the rest of its task keeps running.
    StopSidecar(String),
    /// Restart the named sidecar, which has exited.
    StartSidecar(TaskAssignment, String),
    /// Freeze the container at a user's request.
    Pause,
    /// Thaw a paused container.
    Unpause,
    /// Kill the container and remove all of its resources from this node.
    Remove,
    /// Migration target: set up everything that the container needs except its process.
    Prepare(MigrationAssignment),
    /// Migration source: pre-copy, freeze and dump the task, and send it to the target node.
    Send(MigrationAssignment),
    /// Pre-copy, freeze and dump the task into a checkpoint file.
    Checkpoint(Box<CheckpointAssignment>),
    /// Migration target: resume the restored container.
    Release,
    /// Migration source: keep the container frozen, serve its remaining memory to the target node,
    /// and forward the packets that arrived in the meantime.
    RetainFrozen,
    /// Migration source: resume the frozen container.
    Thaw,
    /// Ask the worker that is operating on the task to cancel its operation.
    Cancel,
}

/// The desired state of a task instance, according to what the scheduler has assigned to this node.
#[derive(Debug, Clone, Copy)]
enum Goal<'a> {
    /// This node owns the task, and the task should run.
    Run(&'a TaskAssignment, Option<DumpRequest<'a>>),
    /// This node owns the task, and the task should stop.
    Stop(&'a TaskAssignment),
    /// This node is the target of a migration of the task that isn't committed yet.
    Hold(&'a MigrationAssignment),
    /// The task has migrated away, but stays frozen here because the target node may still lack
    /// some of its memory.
    Retain,
    /// The task instance should not exist on this node.
    Absent,
}

/// A pending migration or checkpoint, which needs a CRIU dump of a running task.
#[derive(Debug, Clone, Copy)]
enum DumpRequest<'a> {
    /// Migrate the task to another node.
    Migrate(&'a MigrationAssignment),
    /// Take a checkpoint of the task.
    Checkpoint(&'a CheckpointAssignment),
}

impl DumpRequest<'_> {
    /// Whether this migration or checkpoint has already been started for `instance`.
    fn is_started_on(self, instance: &Instance) -> bool {
        match self {
            DumpRequest::Migrate(migration) => is_part_of(instance, migration),
            DumpRequest::Checkpoint(assigned) => instance
                .capture
                .as_ref()
                .is_some_and(|capture| capture.checkpoint == assigned.checkpoint),
        }
    }

    /// Whether the container must stay frozen for this migration or checkpoint.
    fn keeps_frozen(self, instance: &Instance) -> bool {
        match self {
            // The migration may be about to commit.
            DumpRequest::Migrate(migration) => {
                self.is_started_on(instance) || instance.may_be_frozen_for(migration)
            }
            DumpRequest::Checkpoint(assigned) => {
                let taken =
                    instance.capture.as_ref().is_some_and(|c| matches!(c.outcome, Some(Ok(_))));
                let stops =
                    matches!(assigned.action, CheckpointAction::Take { leave_running: false, .. });
                self.is_started_on(instance) && taken && stops
            }
        }
    }
}

/// The actions to start now, and when to reconcile again if no event arrives.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcilePlan {
    /// The actions to start, at most one per task instance.
    pub actions: Vec<(InstanceId, InstanceAction)>,
    /// When to reconcile again, in Unix milliseconds.
    pub wake_at_ms: Option<u64>,
}

/// Decides the next action for every task instance that is assigned to this node or exists on it.
pub fn reconcile(assignment: &Assignment, observed: &ObservedState, now_ms: u64) -> ReconcilePlan {
    let mut plan = ReconcilePlan::default();
    for id in instances(assignment, observed) {
        let instance = observed.instances.get(&id);
        // Only one instance of a task may exist at a time, because instances share the IP address
        // and files.
        if instance.is_none() && has_other_epoch(observed, &id) {
            continue;
        }

        match decide(goal(assignment, &id), instance, now_ms) {
            Next::Act(action) => plan.actions.push((id, *action)),
            Next::At(at_ms) => {
                let earliest_ms = plan.wake_at_ms.unwrap_or(at_ms).min(at_ms);
                plan.wake_at_ms = Some(earliest_ms);
            }
            Next::Settled => {}
        }
    }

    plan
}

/// Like [`reconcile`], for an assignment that no leader has confirmed since the agent started. Only
/// restarts containers that have exited.
pub fn reconcile_restarts(
    assignment: &Assignment,
    observed: &ObservedState,
    now_ms: u64,
) -> ReconcilePlan {
    let mut plan = reconcile(assignment, observed, now_ms);
    plan.actions.retain(|(id, action)| {
        let has_exited =
            observed.instances.get(id).is_some_and(|instance| instance.last_exit.is_some());
        has_exited && matches!(action, InstanceAction::Start(_))
    });
    plan
}

fn has_other_epoch(observed: &ObservedState, id: &InstanceId) -> bool {
    observed.instances.keys().any(|other| other.task == id.task && other.epoch != id.epoch)
}

/// Returns the task instance that is waiting to receive `migration`, but only if `from` is the
/// migration's source node. No other node may send to it.
pub fn waiting_instance<'a>(
    assignment: &'a Assignment,
    observed: &ObservedState,
    migration: MigrationId,
    from: &NodeName,
) -> Option<(InstanceId, &'a MigrationAssignment)> {
    let assigned = assignment.migrations.get(&migration);
    let assigned =
        assigned.filter(|assigned| assigned.side == Side::Target && assigned.peer == *from)?;
    let id = assigned.task.instance();
    let instance =
        observed.instances.get(&id).filter(|instance| instance.stage == InstanceStage::Waiting)?;
    instance.local_migration(migration)?;
    Some((id, assigned))
}

/// Returns the IDs of all task instances that are assigned to this node or exist on it.
fn instances(assignment: &Assignment, observed: &ObservedState) -> BTreeSet<InstanceId> {
    assignment
        .owned_and_incoming()
        .map(TaskAssignment::instance)
        .chain(observed.instances.keys().cloned())
        .collect()
}

/// Derives from the assignment what should become of one task instance on this node.
fn goal<'a>(assignment: &'a Assignment, id: &InstanceId) -> Goal<'a> {
    if let Some(task) = assignment.task(id) {
        return match task.desired {
            DesiredState::Run => Goal::Run(task, requested_dump(assignment, id)),
            DesiredState::Stop => Goal::Stop(task),
        };
    }

    // This node doesn't own the instance, so only a migration can need it: as the frozen original
    // on the source after the commit (`RetainFrozen`), or as the incoming instance on the target
    // before the commit (`Hold`).
    if assignment.migrations.values().any(|migration| must_retain(migration, id)) {
        return Goal::Retain;
    }

    let incoming = assignment.migrations.values().find(|migration| {
        migration.side == Side::Target
            && is_uncommitted(migration, id)
            && migration.task.epoch == id.epoch
    });
    match incoming {
        Some(migration) => Goal::Hold(migration),
        None => Goal::Absent,
    }
}

/// Returns what a task instance should be dumped for. It is dumped for one purpose at a time, and a
/// migration comes first.
fn requested_dump<'a>(assignment: &'a Assignment, id: &InstanceId) -> Option<DumpRequest<'a>> {
    let mut migrations = assignment.migrations.values();
    match migrations.find(|one| one.side == Side::Source && is_uncommitted(one, id)) {
        Some(migration) => Some(DumpRequest::Migrate(migration)),
        None => requested_checkpoint(assignment, id).map(DumpRequest::Checkpoint),
    }
}

/// Whether `migration` is of the instance's task, at any epoch, and is yet to be committed.
fn is_uncommitted(migration: &MigrationAssignment, id: &InstanceId) -> bool {
    migration.phase < MigrationPhase::Committed && migration.task.task == id.task
}

/// Returns the checkpoint requested for a task instance, if any.
fn requested_checkpoint<'a>(
    assignment: &'a Assignment,
    id: &InstanceId,
) -> Option<&'a CheckpointAssignment> {
    assignment.checkpoints.values().find(|assigned| {
        let is_of_epoch =
            matches!(assigned.action, CheckpointAction::Take { epoch, .. } if epoch == id.epoch);
        is_of_epoch && assigned.subject.task == id.task
    })
}

/// Whether a migration's source node must keep its frozen container after the commit. The container
/// is kept until the task runs on the target, so that its removal doesn't add to the downtime.
/// After a post-copy it is kept until the target has all memory.
fn must_retain(migration: &MigrationAssignment, id: &InstanceId) -> bool {
    let resumes = migration.phase == MigrationPhase::Committed;
    let fills = migration.params.is_postcopy() && migration.phase == MigrationPhase::Resumed;
    migration.side == Side::Source
        && (resumes || fills)
        && migration.task.task == id.task
        && migration.task.epoch == id.epoch.next()
}

/// The reconciler's decision for one task instance: act now, check again later, or do nothing.
enum Next {
    Act(Box<InstanceAction>),
    At(u64),
    Settled,
}

fn act(action: InstanceAction) -> Next {
    Next::Act(Box::new(action))
}

/// Chooses the next step that takes one instance from its observed state towards `goal`.
/// `instance` is `None` if it doesn't exist on this node.
fn decide(goal: Goal<'_>, instance: Option<&Instance>, now_ms: u64) -> Next {
    match (goal, instance) {
        // Only one worker operates on an instance at a time, so running or stopping the task has to
        // wait for a worker that is pausing or unpausing it.
        (
            Goal::Run(..) | Goal::Stop(_),
            Some(Instance { pause: PauseState::Pausing | PauseState::Unpausing, .. }),
        ) => Next::Settled,
        // A worker is stopping or starting a sidecar. Let it finish if the task is to keep running.
        // In every other case, cancel it to make way for the next action.
        (Goal::Run(..), Some(instance))
            if instance.sidecar_busy && instance.stage == InstanceStage::Running =>
        {
            Next::Settled
        }
        (_, Some(instance)) if instance.sidecar_busy => cancel(instance),
        // The container has died while it was migrating away. Don't restart it yet: the target may
        // have a complete copy, and a commit would discard what a new container has written. The
        // status report requests an abort, after which the container starts.
        (
            Goal::Run(_, Some(DumpRequest::Migrate(migration))),
            None | Some(Instance { stage: InstanceStage::Exited | InstanceStage::Failed, .. }),
        ) if migration.phase.is_transfer() => Next::Settled,
        // A task that has finished must not run again, even if its instance is gone.
        (Goal::Run(task, _), None) if task.finished => Next::Settled,
        (Goal::Run(task, _), None) => act(InstanceAction::Start(task.clone())),
        (Goal::Run(task, request), Some(instance)) => keep_running(task, request, instance, now_ms),
        (Goal::Stop(task), Some(instance)) => terminate(task, instance, now_ms),
        (Goal::Hold(migration), None) => prepare(migration),
        (Goal::Hold(migration), Some(instance)) => hold(migration, instance),
        (Goal::Retain, Some(instance)) => retain(instance),
        (Goal::Absent, Some(instance)) => discard(instance),
        (Goal::Stop(_) | Goal::Retain | Goal::Absent, None) => Next::Settled,
    }
}

/// Chooses the next step for an existing instance of a task that should run. `request` is the
/// migration or checkpoint, if any, for which the task should be dumped.
fn keep_running(
    task: &TaskAssignment,
    request: Option<DumpRequest<'_>>,
    instance: &Instance,
    now_ms: u64,
) -> Next {
    let is_requested_dump_started = request.is_some_and(|request| request.is_started_on(instance));
    match instance.stage {
        InstanceStage::Running => reconcile_running(task, request, instance, now_ms),
        InstanceStage::Exited | InstanceStage::Failed => restart(task, instance, now_ms),
        InstanceStage::Frozen if request.is_some_and(|request| request.keeps_frozen(instance)) => {
            Next::Settled
        }
        InstanceStage::Frozen => act(InstanceAction::Thaw),
        // This node owns the task, so the migration that restored it here has been committed.
        InstanceStage::Held => act(InstanceAction::Release),
        // The task has migrated away from this instance. An epoch is never reused, so the instance
        // can't run again.
        InstanceStage::Retained => act(InstanceAction::Remove),
        // The migration was committed to this node, but the container that it should have restored
        // is lost. So the task starts afresh.
        InstanceStage::Waiting | InstanceStage::Broken => {
            act(InstanceAction::Start(restart_assignment(task, instance)))
        }
        // The worker is dumping the task for a migration or checkpoint that is no longer requested.
        InstanceStage::Copying | InstanceStage::Freezing if !is_requested_dump_started => {
            cancel(instance)
        }
        // Wait for the worker, or for the shim to respond.
        InstanceStage::Starting
        | InstanceStage::Stopping
        | InstanceStage::Copying
        | InstanceStage::Freezing
        | InstanceStage::Unresponsive
        | InstanceStage::Thawing
        | InstanceStage::Preparing
        | InstanceStage::Restoring
        | InstanceStage::Releasing
        | InstanceStage::Removing => Next::Settled,
    }
}

/// Chooses the next step for a running container of a task that should run.
fn reconcile_running(
    task: &TaskAssignment,
    request: Option<DumpRequest<'_>>,
    instance: &Instance,
    now_ms: u64,
) -> Next {
    // A pause applies only to the container that was running when it was requested. If this node
    // has counted more restarts than the assignment shows, that container has exited and been
    // replaced, and the leader doesn't know yet.
    let should_pause = task.paused && instance.restarts <= task.restarts;
    if instance.pause == PauseState::On {
        return if should_pause { Next::Settled } else { act(InstanceAction::Unpause) };
    }
    // A pause waits until all pages have been copied into a restored container.
    if should_pause && !instance.filling_memory {
        return act(InstanceAction::Pause);
    }

    // Stop an unhealthy container. It is restarted like any other once it has exited.
    if instance.health.is_unhealthy() {
        return act(stop(task));
    }

    // Dumps and sidecars wait until all memory from an earlier restore has been filled in.
    if instance.filling_memory {
        return Next::Settled;
    }

    // A dump takes priority, so that a crash-looping sidecar can't hold up a drain.
    match request.and_then(|request| dump_to_start(request, instance)) {
        Some(dump) => act(dump),
        None => reconcile_sidecars(task, instance, now_ms),
    }
}

fn reconcile_sidecars(task: &TaskAssignment, instance: &Instance, now_ms: u64) -> Next {
    match instance.sidecar_needs.iter().min_by_key(|(_, need)| **need) {
        None => Next::Settled,
        Some((name, SidecarNeed::Stop)) => act(InstanceAction::StopSidecar(name.clone())),
        Some((_, SidecarNeed::StartAt(at_ms))) if now_ms < *at_ms => Next::At(*at_ms),
        Some((name, SidecarNeed::StartAt(_))) => {
            act(InstanceAction::StartSidecar(task.clone(), name.clone()))
        }
    }
}

fn is_part_of(instance: &Instance, migration: &MigrationAssignment) -> bool {
    instance.local_migration(migration.migration).is_some()
}

/// Returns the task assignment with which to restart `instance`. A container that has run is never
/// rolled back to its checkpoint, and one that is yet to be restored never falls back to a fresh
/// start from its container image.
fn restart_assignment(task: &TaskAssignment, instance: &Instance) -> TaskAssignment {
    let restore = if instance.needs_restore(task) { task.restore.clone() } else { None };
    TaskAssignment { restore, ..task.clone() }
}

/// Returns the action that starts a migration or checkpoint, if that is due. One that has failed on
/// this node is aborted and never retried.
fn dump_to_start(request: DumpRequest<'_>, instance: &Instance) -> Option<InstanceAction> {
    if request.is_started_on(instance) {
        return None;
    }

    match request {
        DumpRequest::Migrate(migration) if !migration.phase.is_transfer() => None,
        DumpRequest::Migrate(migration) => Some(InstanceAction::Send(migration.clone())),
        DumpRequest::Checkpoint(assigned) => {
            Some(InstanceAction::Checkpoint(Box::new(assigned.clone())))
        }
    }
}

fn restart(task: &TaskAssignment, instance: &Instance, now_ms: u64) -> Next {
    if task.finished || (instance.stage == InstanceStage::Exited && !instance.needs_restart(task)) {
        return Next::Settled;
    }

    let at_ms = instance.retry_ms(task);
    if now_ms >= at_ms {
        act(InstanceAction::Start(restart_assignment(task, instance)))
    } else {
        Next::At(at_ms)
    }
}

fn stop(task: &TaskAssignment) -> InstanceAction {
    InstanceAction::Stop {
        signal: task.template.effective_stop_signal(),
        grace: task.template.termination_grace_period,
    }
}

/// Chooses the next step for an instance of a task that should stop: stops it if it runs, cancels
/// work in progress, and removes what is left.
fn terminate(task: &TaskAssignment, instance: &Instance, now_ms: u64) -> Next {
    match instance.stage {
        // The container can't be signaled without its shim, but still gets its grace period.
        InstanceStage::Unresponsive => {
            let grace_ms = u64::try_from(task.template.termination_grace_period.as_millis())
                .unwrap_or(u64::MAX);
            let at_ms = instance.since_ms.saturating_add(grace_ms);
            if now_ms >= at_ms { act(InstanceAction::Remove) } else { Next::At(at_ms) }
        }
        InstanceStage::Running => act(stop(task)),
        InstanceStage::Exited
        | InstanceStage::Failed
        | InstanceStage::Frozen
        | InstanceStage::Retained
        | InstanceStage::Waiting
        | InstanceStage::Held
        | InstanceStage::Broken => act(InstanceAction::Remove),
        InstanceStage::Starting
        | InstanceStage::Preparing
        | InstanceStage::Restoring
        | InstanceStage::Copying
        | InstanceStage::Freezing => cancel(instance),
        // These workers are left to finish.
        InstanceStage::Stopping
        | InstanceStage::Thawing
        | InstanceStage::Releasing
        | InstanceStage::Removing => Next::Settled,
    }
}

/// Prepares the target side of a migration. If the prepared container is lost, it is not prepared
/// again, because the task may already be frozen on the source. The status report requests an abort
/// instead.
fn prepare(migration: &MigrationAssignment) -> Next {
    match migration.phase {
        MigrationPhase::Reserved => act(InstanceAction::Prepare(migration.clone())),
        MigrationPhase::Requested
        | MigrationPhase::Prepared
        | MigrationPhase::PreCopy
        | MigrationPhase::Converged
        | MigrationPhase::Frozen
        | MigrationPhase::Restored
        | MigrationPhase::Committed
        | MigrationPhase::Resumed
        | MigrationPhase::Filled
        | MigrationPhase::Cleaned
        | MigrationPhase::Aborted => Next::Settled,
    }
}

/// On a migration's target, keeps the incoming container until the migration is committed or
/// aborted. A container left by an earlier, aborted migration is removed first.
fn hold(migration: &MigrationAssignment, instance: &Instance) -> Next {
    let waits = is_part_of(instance, migration) || instance.stage == InstanceStage::Unresponsive;
    if waits { Next::Settled } else { discard(instance) }
}

/// On the source of a committed migration, keeps the container frozen until the target has fetched
/// its post-copy memory.
fn retain(instance: &Instance) -> Next {
    match instance.stage {
        InstanceStage::Frozen => act(InstanceAction::RetainFrozen),
        // `Copying` and `Freezing` mean that the worker that sent the task hasn't ended yet. It is
        // about to, so it isn't canceled. An unresponsive shim may still have a frozen container.
        InstanceStage::Unresponsive
        | InstanceStage::Retained
        | InstanceStage::Copying
        | InstanceStage::Freezing => Next::Settled,
        // There is no frozen container that the target could fetch memory from.
        InstanceStage::Running
        | InstanceStage::Exited
        | InstanceStage::Failed
        | InstanceStage::Waiting
        | InstanceStage::Held
        | InstanceStage::Broken
        | InstanceStage::Starting
        | InstanceStage::Stopping
        | InstanceStage::Thawing
        | InstanceStage::Preparing
        | InstanceStage::Restoring
        | InstanceStage::Releasing
        | InstanceStage::Removing => discard(instance),
    }
}

/// Removes an instance that must not be on this node, without a grace period.
fn discard(instance: &Instance) -> Next {
    match instance.stage {
        InstanceStage::Removing => Next::Settled,
        InstanceStage::Running
        | InstanceStage::Exited
        | InstanceStage::Failed
        | InstanceStage::Frozen
        | InstanceStage::Unresponsive
        | InstanceStage::Retained
        | InstanceStage::Waiting
        | InstanceStage::Held
        | InstanceStage::Broken => act(InstanceAction::Remove),
        // A worker is operating on the instance.
        InstanceStage::Starting
        | InstanceStage::Stopping
        | InstanceStage::Copying
        | InstanceStage::Freezing
        | InstanceStage::Thawing
        | InstanceStage::Preparing
        | InstanceStage::Restoring
        | InstanceStage::Releasing => cancel(instance),
    }
}

fn cancel(instance: &Instance) -> Next {
    if instance.cancelled { Next::Settled } else { act(InstanceAction::Cancel) }
}

#[cfg(test)]
mod tests;
