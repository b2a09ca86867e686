//! Compares the assignment with the observed state and decides the next action for each instance. Pure, so
//! safe to call at any time.

use crate::health::Standing;
use crate::observed::{Capture, Instance, Observed, Part, Pause, Stage};
use crate::several::SidecarNeed;
use dray_model::assignment::{Assignment, CheckpointAssignment, Duty, MigrationAssignment, TaskAssignment};
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use dray_model::migration::{Figures, MigrationPhase, Side};
use dray_model::task::Desired;
use std::collections::BTreeSet;
use std::time::Duration;

/// An operation that a worker performs on an instance. Every action is idempotent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Create and start the container, after removing any leftovers of an earlier run.
    Start(TaskAssignment),
    /// Send the stop signal, and kill the container after the grace period.
    Stop {
        /// Name of the stop signal. Defaults to the image's.
        signal: Option<String>,
        /// How long to wait before killing.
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
    /// Kill the container and remove all of the instance's resources.
    Remove,
    /// Target: set up everything except the process.
    Prepare(MigrationAssignment),
    /// Source: pre-copy, freeze and dump the task, and send it to the target.
    Send(MigrationAssignment),
    /// Pre-copy, freeze and dump the task into a checkpoint file.
    Take(Box<CheckpointAssignment>),
    /// Target: resume the restored container.
    Release,
    /// Source: keep the container frozen, serve its remaining memory to the target, and forward the packets
    /// that arrived in the meantime.
    Lend,
    /// Source: resume the frozen container.
    Thaw,
    /// Ask the instance's worker to cancel its operation.
    Cancel,
}

/// The desired state of an instance according to the assignment.
#[derive(Debug, Clone, Copy)]
enum Want<'a> {
    /// This node owns the task, and the task should run.
    Run(&'a TaskAssignment, Option<Errand<'a>>),
    /// This node owns the task, and the task should stop.
    Stop(&'a TaskAssignment),
    /// This node is the target of a migration of the task that isn't committed yet.
    Hold(&'a MigrationAssignment),
    /// The task has migrated away, but the target may still lack some of its memory.
    Lend,
    /// The instance should not exist on this node.
    Nothing,
}

/// A pending operation that dumps a running task.
#[derive(Debug, Clone, Copy)]
enum Errand<'a> {
    /// Migrate the task to another node.
    Move(&'a MigrationAssignment),
    /// Take a checkpoint of the task.
    Take(&'a CheckpointAssignment),
}

impl Errand<'_> {
    /// Whether the instance has already started this request.
    fn is_of(self, have: &Instance) -> bool {
        match self {
            Errand::Move(migration) => is_part_of(have, migration),
            Errand::Take(order) => {
                have.capture.as_ref().is_some_and(|capture| capture.checkpoint == order.checkpoint)
            }
        }
    }

    /// Whether the instance must stay frozen for this request.
    fn keeps_frozen(self, have: &Instance) -> bool {
        match self {
            // The migration may be about to commit.
            Errand::Move(migration) => self.is_of(have) || have.may_be_frozen_for(migration),
            Errand::Take(order) => {
                let taken = have.capture.as_ref().is_some_and(|c| matches!(c.outcome, Some(Ok(_))));
                let stops = matches!(order.duty, Duty::Take { leave_running: false, .. });
                self.is_of(have) && taken && stops
            }
        }
    }
}

/// The actions to start now, and when to reconcile again if no event arrives.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Todo {
    /// At most one action per instance.
    pub actions: Vec<(InstanceId, Action)>,
    /// When to reconcile again, in Unix milliseconds.
    pub wake_at_ms: Option<u64>,
}

/// Decides the next action for every assigned or observed instance.
pub fn reconcile(assignment: &Assignment, observed: &Observed, now_ms: u64) -> Todo {
    let mut todo = Todo::default();
    for id in instances(assignment, observed) {
        let have = observed.instances.get(&id);
        // Only one instance of a task may exist at a time, because instances share the IP address and files.
        if have.is_none() && another_epoch(observed, &id) {
            continue;
        }
        match decide(want(assignment, &id), have, now_ms) {
            Next::Act(action) => todo.actions.push((id, *action)),
            Next::At(ms) => todo.wake_at_ms = Some(todo.wake_at_ms.map_or(ms, |other| other.min(ms))),
            Next::Settled => {}
        }
    }
    todo
}

fn another_epoch(observed: &Observed, id: &InstanceId) -> bool {
    observed.instances.keys().any(|other| other.task == id.task && other.epoch != id.epoch)
}

/// Records in the observed state that an action has started.
pub fn begin(observed: &mut Observed, id: &InstanceId, action: &Action, now_ms: u64) {
    let stage = match action {
        Action::Start(_) => Stage::Starting,
        Action::Stop { .. } => Stage::Stopping,
        Action::Remove => Stage::Removing,
        Action::Prepare(_) => Stage::Preparing,
        Action::Send(_) | Action::Take(_) => Stage::Copying,
        Action::Release => Stage::Releasing,
        Action::Lend => Stage::Lending,
        Action::Thaw => Stage::Thawing,
        Action::Pause | Action::Unpause => {
            let pause = if *action == Action::Pause { Pause::Beginning } else { Pause::Ending };
            observed.instances.entry(id.clone()).and_modify(|instance| instance.pause = pause);
            return;
        }
        Action::StopSidecar(_) | Action::StartSidecar(..) => {
            let Some(instance) = observed.instances.get_mut(id) else { return };
            instance.sidecar_busy = true;
            if let Action::StartSidecar(task, _) = action {
                instance.restarts = instance.restarts_of(task) + 1;
            }
            return;
        }
        Action::Cancel => {
            observed.instances.entry(id.clone()).and_modify(|instance| instance.cancelled = true);
            return;
        }
    };
    let instance = observed.instances.entry(id.clone()).or_insert_with(|| Instance::new(stage, now_ms));
    if matches!(action, Action::Start(_)) {
        instance.health = Standing::Ready;
        instance.pause = Pause::Off;
    }
    match action {
        Action::Start(task) if instance.last_exit.is_none() => instance.restarts = task.restarts,
        Action::Start(task) => instance.restarts = instance.restarts_of(task) + 1,
        Action::Prepare(migration) => {
            instance.restarts = migration.task.restarts;
            instance.part = Some(part(migration.migration));
        }
        Action::Send(migration) => instance.part = Some(part(migration.migration)),
        Action::Take(order) => {
            instance.capture = Some(Capture { checkpoint: order.checkpoint.clone(), outcome: None });
        }
        Action::Stop { .. }
        | Action::StopSidecar(_)
        | Action::StartSidecar(..)
        | Action::Remove
        | Action::Pause
        | Action::Unpause
        | Action::Release
        | Action::Lend
        | Action::Thaw
        | Action::Cancel => {}
    }
    instance.enter(stage, now_ms);
}

/// Returns the instance that is waiting for the stream of `migration`, but only if `from` is the migration's
/// source. No other node may send to it.
pub fn awaited<'a>(
    assignment: &'a Assignment,
    observed: &Observed,
    migration: MigrationId,
    from: &NodeName,
) -> Option<(InstanceId, &'a MigrationAssignment)> {
    let assigned = assignment.migrations.get(&migration);
    let assigned = assigned.filter(|assigned| assigned.side == Side::Target && assigned.peer == *from)?;
    let id = InstanceId { task: assigned.task.task.clone(), epoch: assigned.task.epoch };
    let have = observed.instances.get(&id).filter(|have| have.stage == Stage::Waiting)?;
    have.part.as_ref().filter(|part| part.migration == migration)?;
    Some((id, assigned))
}

fn part(migration: MigrationId) -> Part {
    Part { migration, failure: None, converged: false, figures: Figures::default() }
}

/// Returns the IDs of all assigned or observed instances.
fn instances(assignment: &Assignment, observed: &Observed) -> BTreeSet<InstanceId> {
    let tasks = assignment.tasks.values();
    let incoming = assignment.migrations.values().filter(|m| m.side == Side::Target).map(|m| &m.task);
    let assigned = tasks.chain(incoming).map(|t| InstanceId { task: t.task.clone(), epoch: t.epoch });
    assigned.chain(observed.instances.keys().cloned()).collect()
}

fn want<'a>(assignment: &'a Assignment, id: &InstanceId) -> Want<'a> {
    let undecided = |m: &&MigrationAssignment| m.phase < MigrationPhase::Committed && m.task.task == id.task;
    if let Some(task) = assignment.tasks.get(&id.task).filter(|task| task.epoch == id.epoch) {
        return match task.desired {
            Desired::Run => {
                let mut outgoing = assignment.migrations.values().filter(undecided);
                let moves = outgoing.find(|m| m.side == Side::Source).map(Errand::Move);
                Want::Run(task, moves.or_else(|| taken(assignment, id).map(Errand::Take)))
            }
            Desired::Stop => Want::Stop(task),
        };
    }
    if assignment.migrations.values().any(|migration| lends(migration, id)) {
        return Want::Lend;
    }
    let mut incoming = assignment.migrations.values().filter(undecided);
    match incoming.find(|m| m.side == Side::Target && m.task.epoch == id.epoch) {
        Some(migration) => Want::Hold(migration),
        None => Want::Nothing,
    }
}

/// Returns the checkpoint requested for an instance, if any.
fn taken<'a>(assignment: &'a Assignment, id: &InstanceId) -> Option<&'a CheckpointAssignment> {
    assignment.checkpoints.values().find(|order| {
        let is_of_epoch = matches!(order.duty, Duty::Take { epoch, .. } if epoch == id.epoch);
        is_of_epoch && order.subject.task == id.task
    })
}

/// Whether the source must keep an instance for the migration's target. The instance is kept until the task
/// runs there, so that its removal doesn't add to the downtime. After a post-copy it is kept until the target
/// has all memory.
fn lends(migration: &MigrationAssignment, id: &InstanceId) -> bool {
    let resumes = migration.phase == MigrationPhase::Committed;
    let fills = migration.terms.is_postcopy() && migration.phase == MigrationPhase::Resumed;
    migration.side == Side::Source
        && (resumes || fills)
        && migration.task.task == id.task
        && migration.task.epoch == id.epoch.next()
}

/// The next step for one instance.
enum Next {
    Act(Box<Action>),
    At(u64),
    Settled,
}

fn act(action: Action) -> Next {
    Next::Act(Box::new(action))
}

fn decide(want: Want<'_>, have: Option<&Instance>, now_ms: u64) -> Next {
    match (want, have) {
        // Only one worker at a time. The exception is removing an instance that must not be on this node.
        (Want::Run(..) | Want::Stop(_), Some(Instance { pause: Pause::Beginning | Pause::Ending, .. })) => {
            Next::Settled
        }
        (Want::Run(..), Some(have)) if have.sidecar_busy && have.stage == Stage::Running => Next::Settled,
        (_, Some(have)) if have.sidecar_busy => cancel(have),
        (Want::Run(task, _), None) if task.ended => Next::Settled,
        (Want::Run(task, _), None) => act(Action::Start(task.clone())),
        (Want::Run(task, errand), Some(have)) => keep_running(task, errand, have, now_ms),
        (Want::Stop(task), Some(have)) => end(task, have, now_ms),
        (Want::Hold(migration), None) => prepare(migration),
        (Want::Hold(migration), Some(have)) => hold(migration, have),
        (Want::Lend, Some(have)) => lend(have),
        (Want::Nothing, Some(have)) => forget(have),
        (Want::Stop(_) | Want::Lend | Want::Nothing, None) => Next::Settled,
    }
}

fn keep_running(task: &TaskAssignment, errand: Option<Errand<'_>>, have: &Instance, now_ms: u64) -> Next {
    // The leader may not know yet that the paused container exited and was restarted.
    let pauses = task.paused && have.restarts <= task.restarts;
    match have.stage {
        Stage::Running if have.pause == Pause::On && pauses => Next::Settled,
        Stage::Running if have.pause == Pause::On => act(Action::Unpause),
        Stage::Running if pauses && !have.filling => act(Action::Pause),
        // An unhealthy container is restarted once it has exited.
        Stage::Running if have.health.is_ill() => act(stop(task)),
        // Migration takes priority, so that a crash-looping sidecar can't hold up a drain.
        Stage::Running => match errand.map_or(Next::Settled, |errand| begin_errand(errand, have)) {
            Next::Settled if !have.filling => tend_sidecars(task, have, now_ms),
            next @ (Next::Act(_) | Next::At(_) | Next::Settled) => next,
        },
        Stage::Exited | Stage::Failed => start_again(task, have, now_ms),
        Stage::Frozen if errand.is_some_and(|errand| errand.keeps_frozen(have)) => Next::Settled,
        Stage::Frozen => act(Action::Thaw),
        Stage::Held => act(Action::Release),
        // An epoch is never reused, so this instance can't run again.
        Stage::Lending => act(Action::Remove),
        // The migration was committed to this node, but the restored (or pending) container is lost.
        Stage::Waiting | Stage::Broken => act(Action::Start(again(task, have))),
        Stage::Copying | Stage::Freezing if !errand.is_some_and(|errand| errand.is_of(have)) => cancel(have),
        Stage::Starting
        | Stage::Stopping
        | Stage::Copying
        | Stage::Freezing
        | Stage::Silent
        | Stage::Thawing
        | Stage::Preparing
        | Stage::Restoring
        | Stage::Releasing
        | Stage::Removing => Next::Settled,
    }
}

fn tend_sidecars(task: &TaskAssignment, have: &Instance, now_ms: u64) -> Next {
    match have.sidecar_needs.iter().min_by_key(|(_, need)| **need) {
        None => Next::Settled,
        Some((name, SidecarNeed::Stop)) => act(Action::StopSidecar(name.clone())),
        Some((_, SidecarNeed::StartAt(at_ms))) if now_ms < *at_ms => Next::At(*at_ms),
        Some((name, SidecarNeed::StartAt(_))) => act(Action::StartSidecar(task.clone(), name.clone())),
    }
}

fn is_part_of(have: &Instance, migration: &MigrationAssignment) -> bool {
    have.part.as_ref().is_some_and(|part| part.migration == migration.migration)
}

/// Returns the assignment to restart `have` with. An instance that has run is never rolled back to its
/// checkpoint, and one that hasn't never falls back to its image.
fn again(task: &TaskAssignment, have: &Instance) -> TaskAssignment {
    let restore = task.restore.clone().filter(|_| have.is_to_be_restored(task));
    TaskAssignment { restore, ..task.clone() }
}

/// Starts a migration or checkpoint, but not while the instance's memory is still being filled in.
fn begin_errand(errand: Errand<'_>, have: &Instance) -> Next {
    match errand {
        _ if have.filling => Next::Settled,
        Errand::Move(migration) => send(migration, have),
        Errand::Take(_) if errand.is_of(have) => Next::Settled,
        Errand::Take(order) => act(Action::Take(Box::new(order.clone()))),
    }
}

/// Starts the source side of a migration. A migration that failed on this node is aborted and never retried.
fn send(migration: &MigrationAssignment, have: &Instance) -> Next {
    match migration.phase {
        phase if phase.is_transfer() && !is_part_of(have, migration) => act(Action::Send(migration.clone())),
        MigrationPhase::Requested
        | MigrationPhase::Reserved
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

fn start_again(task: &TaskAssignment, have: &Instance, now_ms: u64) -> Next {
    if task.ended || (have.stage == Stage::Exited && !have.is_started_again(task)) {
        return Next::Settled;
    }
    let at_ms = have.retry_ms(task);
    if now_ms >= at_ms { act(Action::Start(again(task, have))) } else { Next::At(at_ms) }
}

fn stop(task: &TaskAssignment) -> Action {
    Action::Stop { signal: task.template.stop_signal.clone(), grace: task.template.termination_grace_period }
}

fn end(task: &TaskAssignment, have: &Instance, now_ms: u64) -> Next {
    match have.stage {
        // The container can't be signaled without its shim, but still gets its grace period.
        Stage::Silent => {
            let grace_ms =
                u64::try_from(task.template.termination_grace_period.as_millis()).unwrap_or(u64::MAX);
            let at_ms = have.since_ms.saturating_add(grace_ms);
            if now_ms >= at_ms { act(Action::Remove) } else { Next::At(at_ms) }
        }
        Stage::Running => act(stop(task)),
        Stage::Exited
        | Stage::Failed
        | Stage::Frozen
        | Stage::Lending
        | Stage::Waiting
        | Stage::Held
        | Stage::Broken => act(Action::Remove),
        Stage::Starting | Stage::Preparing | Stage::Restoring | Stage::Copying | Stage::Freezing => {
            cancel(have)
        }
        Stage::Stopping | Stage::Thawing | Stage::Releasing | Stage::Removing => Next::Settled,
    }
}

/// Prepares the target side of a migration. A lost preparation is not repeated, because the source may
/// already be frozen. The status report requests an abort instead.
fn prepare(migration: &MigrationAssignment) -> Next {
    match migration.phase {
        MigrationPhase::Reserved => act(Action::Prepare(migration.clone())),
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

/// Keeps a target's instance until the migration is decided. An instance left by an earlier, aborted
/// migration is removed first.
fn hold(migration: &MigrationAssignment, have: &Instance) -> Next {
    let waits = is_part_of(have, migration) || have.stage == Stage::Silent;
    if waits { Next::Settled } else { forget(have) }
}

/// Keeps a migrated source frozen until the target no longer needs it. A worker that is still sending is not
/// canceled: the target has received everything, so the worker finishes on its own.
fn lend(have: &Instance) -> Next {
    match have.stage {
        Stage::Frozen => act(Action::Lend),
        Stage::Silent | Stage::Lending | Stage::Copying | Stage::Freezing => Next::Settled,
        Stage::Running
        | Stage::Exited
        | Stage::Failed
        | Stage::Waiting
        | Stage::Held
        | Stage::Broken
        | Stage::Starting
        | Stage::Stopping
        | Stage::Thawing
        | Stage::Preparing
        | Stage::Restoring
        | Stage::Releasing
        | Stage::Removing => forget(have),
    }
}

fn forget(have: &Instance) -> Next {
    match have.stage {
        Stage::Removing => Next::Settled,
        stage if stage.is_busy() => cancel(have),
        Stage::Running
        | Stage::Exited
        | Stage::Failed
        | Stage::Frozen
        | Stage::Silent
        | Stage::Lending
        | Stage::Waiting
        | Stage::Held
        | Stage::Broken
        | Stage::Starting
        | Stage::Stopping
        | Stage::Copying
        | Stage::Freezing
        | Stage::Thawing
        | Stage::Preparing
        | Stage::Restoring
        | Stage::Releasing => act(Action::Remove),
    }
}

fn cancel(have: &Instance) -> Next {
    if have.cancelled { Next::Settled } else { act(Action::Cancel) }
}

#[cfg(test)]
mod tests;
