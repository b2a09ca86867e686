//! What to do next. Pure: call as often as you like.

use crate::health::Standing;
use crate::observed::{Capture, Instance, Observed, Part, Pause, Stage};
use crate::several::SidecarNeed;
use dray_model::assignment::{Assignment, CheckpointAssignment, Duty, MigrationAssignment, TaskAssignment};
use dray_model::ids::{InstanceId, MigrationId, NodeName};
use dray_model::migration::{Figures, MigrationPhase, Side};
use dray_model::task::Desired;
use std::collections::BTreeSet;
use std::time::Duration;

/// One piece of work for a worker. Each is safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Make the container and run it; remove first what is left of an
    /// earlier run.
    Start(TaskAssignment),
    /// Ask the container to end, and kill it after the grace.
    Stop {
        /// The stop signal's name; the image's if not set.
        signal: Option<String>,
        /// How long to wait before killing.
        grace: Duration,
    },
    /// Stop the sidecar of this name, while the rest of its task runs on.
    StopSidecar(String),
    /// Restart the sidecar of this name, which has exited.
    StartSidecar(TaskAssignment, String),
    /// Freeze the container, because a user wants that.
    Pause,
    /// Thaw a paused container.
    Unpause,
    /// Kill and remove everything of it.
    Remove,
    /// Target: make everything but the process.
    Prepare(MigrationAssignment),
    /// Source: copy, freeze, dump and send it.
    Send(MigrationAssignment),
    /// Copy, freeze and dump it into a file.
    Take(Box<CheckpointAssignment>),
    /// Target: set it running.
    Release,
    /// Source: let the target have the rest of its memory, and what was sent
    /// to it meanwhile; it stays frozen.
    Lend,
    /// Source: set it running again.
    Thaw,
    /// Tell its worker to give up.
    Cancel,
}

/// What the assignment says of an instance.
#[derive(Debug, Clone, Copy)]
enum Want<'a> {
    /// It is the owner's, and may run.
    Run(&'a TaskAssignment, Option<Errand<'a>>),
    /// It is the owner's, and is to end.
    Stop(&'a TaskAssignment),
    /// It may come to run here; the log hasn't decided.
    Hold(&'a MigrationAssignment),
    /// It is the target's, which may still lack some of its memory.
    Lend,
    /// It has no business here.
    Nothing,
}

/// What is to be done with a task that runs.
#[derive(Debug, Clone, Copy)]
enum Errand<'a> {
    /// It moves away.
    Move(&'a MigrationAssignment),
    /// A checkpoint is taken of it.
    Take(&'a CheckpointAssignment),
}

impl Errand<'_> {
    /// Whether an instance has been at it.
    fn is_of(self, have: &Instance) -> bool {
        match self {
            Errand::Move(migration) => is_part_of(have, migration),
            Errand::Take(order) => {
                have.capture.as_ref().is_some_and(|capture| capture.checkpoint == order.checkpoint)
            }
        }
    }

    /// Whether an instance stays frozen for it.
    fn keeps_frozen(self, have: &Instance) -> bool {
        match self {
            // The target may be about to get it.
            Errand::Move(migration) => self.is_of(have) || have.may_be_frozen_for(migration),
            Errand::Take(order) => {
                let taken = have.capture.as_ref().is_some_and(|c| matches!(c.outcome, Some(Ok(_))));
                let stops = matches!(order.duty, Duty::Take { leave_running: false, .. });
                self.is_of(have) && taken && stops
            }
        }
    }
}

/// Every action to begin now, and when to ask again if nothing happens.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Todo {
    /// At most one per instance.
    pub actions: Vec<(InstanceId, Action)>,
    /// In Unix milliseconds.
    pub wake_at_ms: Option<u64>,
}

/// Decides for every instance that is assigned or there.
pub fn reconcile(assignment: &Assignment, observed: &Observed, now_ms: u64) -> Todo {
    let mut todo = Todo::default();
    for id in instances(assignment, observed) {
        let have = observed.instances.get(&id);
        // One instance of a task at a time: they share address and files.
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

/// Marks an action as begun.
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

/// What is prepared here for a migration, if that node is its source: nobody
/// else has anything to do with it.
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

/// Every instance that is assigned or there.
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

/// The checkpoint that is to be taken of an instance.
fn taken<'a>(assignment: &'a Assignment, id: &InstanceId) -> Option<&'a CheckpointAssignment> {
    assignment.checkpoints.values().find(|order| {
        let is_of_epoch = matches!(order.duty, Duty::Take { epoch, .. } if epoch == id.epoch);
        is_of_epoch && order.subject.task == id.task
    })
}

/// Whether an instance is left as it is for the sake of its migration's target: until the task runs there, so that its
/// removal takes no time from what clients wait for; after a post-copy until all of its memory is there.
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
        // One worker at a time. Only the removal of what has no right to be here doesn't wait.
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
    // The leader may not know yet that the paused container has ended, and that this is the next one.
    let pauses = task.paused && have.restarts <= task.restarts;
    match have.stage {
        Stage::Running if have.pause == Pause::On && pauses => Next::Settled,
        Stage::Running if have.pause == Pause::On => act(Action::Unpause),
        Stage::Running if pauses && !have.filling => act(Action::Pause),
        // It is started anew once it has ended.
        Stage::Running if have.health.is_ill() => act(stop(task)),
        // A migration goes first: a sidecar that keeps crashing must not hold up a drain.
        Stage::Running => match errand.map_or(Next::Settled, |errand| begin_errand(errand, have)) {
            Next::Settled if !have.filling => tend_sidecars(task, have, now_ms),
            next @ (Next::Act(_) | Next::At(_) | Next::Settled) => next,
        },
        Stage::Exited | Stage::Failed => start_again(task, have, now_ms),
        Stage::Frozen if errand.is_some_and(|errand| errand.keeps_frozen(have)) => Next::Settled,
        Stage::Frozen => act(Action::Thaw),
        Stage::Held => act(Action::Release),
        // An epoch never comes back.
        Stage::Lending => act(Action::Remove),
        // The log gave it to us, but what was restored, or was about to be, is lost.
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

/// What is started after `have`. What has run isn't taken back to its checkpoint; what hasn't is never begun from its
/// image instead.
fn again(task: &TaskAssignment, have: &Instance) -> TaskAssignment {
    let restore = task.restore.clone().filter(|_| have.is_to_be_restored(task));
    TaskAssignment { restore, ..task.clone() }
}

/// One that comes while memory is still being filled in waits for that.
fn begin_errand(errand: Errand<'_>, have: &Instance) -> Next {
    match errand {
        _ if have.filling => Next::Settled,
        Errand::Move(migration) => send(migration, have),
        Errand::Take(_) if errand.is_of(have) => Next::Settled,
        Errand::Take(order) => act(Action::Take(Box::new(order.clone()))),
    }
}

/// A migration that failed here isn't tried again: it will be aborted.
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
        // It can't be asked to end, but it has its grace.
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

/// What was prepared and lost isn't prepared again: the source may be frozen
/// already, and the abort is asked for by the report.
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

/// An instance of an earlier, aborted migration makes room first.
fn hold(migration: &MigrationAssignment, have: &Instance) -> Next {
    let waits = is_part_of(have, migration) || have.stage == Stage::Silent;
    if waits { Next::Settled } else { forget(have) }
}

/// What is frozen stays so, until the target has all it needs. A worker that
/// is at it yet ends by itself: the target has all that it was to send.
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
