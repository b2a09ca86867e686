//! Status reports to the scheduler. Reports are a pure function of the assignment and the observed state, so
//! a lost report is simply recomputed.

use crate::health::Standing;
use crate::observed::{Instance, Observed, Part, Pause, Stage};
use dray_model::assignment::{
    Assignment, CheckpointAssignment, CheckpointNews, CheckpointReport, Duty, MigrationAssignment,
    MigrationReport, TaskAssignment, TaskReport,
};
use dray_model::ids::{CheckpointName, InstanceId, MigrationId, TaskId};
use dray_model::migration::{Figures, MigrationPhase, Milestone, Side};
use dray_model::task::{Desired, Motion, TaskPhase};
use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The node's current status reports for its tasks, migrations and checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reports {
    /// One report for each task that the node owns.
    pub tasks: BTreeMap<TaskId, TaskReport>,
    /// One report for each migration that has reached a milestone.
    pub migrations: BTreeMap<MigrationId, MigrationReport>,
    /// One report for each checkpoint that has completed or failed.
    pub checkpoints: BTreeMap<CheckpointName, CheckpointReport>,
}

impl Reports {
    /// Computes the current reports. A task without an instance has a `since_ms` of zero.
    pub fn of(assignment: &Assignment, observed: &Observed) -> Reports {
        let tasks = assignment.tasks.values();
        let tasks = tasks.map(|task| (task.task.clone(), task_report(task, observed)));
        let migrations = assignment.migrations.values();
        let migrations = migrations.filter_map(|m| Some((m.migration, migration_report(m, observed)?)));
        let checkpoints = assignment.checkpoints.values();
        let checkpoints =
            checkpoints.filter_map(|c| Some((c.checkpoint.clone(), checkpoint_report(c, observed)?)));
        Reports {
            tasks: tasks.collect(),
            migrations: migrations.collect(),
            checkpoints: checkpoints.collect(),
        }
    }

    /// Returns only the reports that differ from `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Reports) -> Reports {
        Reports {
            tasks: changed(&self.tasks, &earlier.tasks),
            migrations: changed(&self.migrations, &earlier.migrations),
            checkpoints: changed(&self.checkpoints, &earlier.checkpoints),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty() && self.migrations.is_empty() && self.checkpoints.is_empty()
    }
}

/// Reports changes to the checkpoint files stored on the node at `here`. `now` and `sent` map each checkpoint
/// to its digest.
///
/// A file is reported again if the assignment asks the node to keep it but doesn't list the node as a holder.
/// That happens when the scheduler released the file and then wants it kept after all.
pub fn files(
    now: &BTreeMap<CheckpointName, String>,
    sent: &BTreeMap<CheckpointName, String>,
    assignment: &Assignment,
    here: SocketAddr,
) -> Vec<CheckpointReport> {
    let is_unknown = |name: &CheckpointName, digest: &String| {
        let order = assignment.checkpoints.get(name).filter(|order| !order.holders.contains(&here));
        order.is_some_and(|order| matches!(&order.duty, Duty::Keep { file } if file.digest == *digest))
    };
    let new = now.iter().filter(|(name, digest)| sent.get(*name) != Some(digest) || is_unknown(name, digest));
    let held = new.map(|(name, digest)| (name, CheckpointNews::Held { digest: digest.clone() }));
    let gone = sent.keys().filter(|name| !now.contains_key(*name));
    let news = held.chain(gone.map(|name| (name, CheckpointNews::Dropped)));
    news.map(|(name, news)| CheckpointReport { checkpoint: name.clone(), news }).collect()
}

fn changed<K: Ord + Clone, V: PartialEq + Clone>(
    now: &BTreeMap<K, V>,
    earlier: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let new = now.iter().filter(|(key, value)| earlier.get(key) != Some(value));
    new.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn task_report(task: &TaskAssignment, observed: &Observed) -> TaskReport {
    let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
    let have = observed.instances.get(&id);
    // After a reboot, the leftovers of a completed task can look like a failure.
    let have = have.filter(|_| !task.ended || task.desired == Desired::Stop);
    let phase = have.map_or(absent(task), |have| phase(task, have));
    let why_not = have.filter(|_| phase == TaskPhase::Running).and_then(|have| have.health.why_not());
    let is_paused =
        |have: &Instance| have.stage == Stage::Running && matches!(have.pause, Pause::On | Pause::Ending);
    let waits = matches!(phase, TaskPhase::BackOff | TaskPhase::Failed) && task.desired == Desired::Run;
    let paused = have.is_some_and(is_paused);
    let why_not = if paused { Some("paused by a user") } else { why_not };
    TaskReport {
        task: task.task.clone(),
        epoch: task.epoch,
        phase,
        message: why_not.map_or_else(|| have.map(message).unwrap_or_default(), str::to_owned),
        restarts: have.map_or(task.restarts, |have| have.restarts_of(task)),
        last_exit: have.and_then(|have| have.last_exit),
        since_ms: have.map_or(0, |have| have.since_ms),
        paused,
        unready: why_not.is_some(),
        motion: have.map_or(Motion::Free, |have| motion(have.stage)),
        retry_ms: have.filter(|_| waits).map_or(0, |have| have.retry_ms(task)),
        containers: have.map(|have| have.containers.clone()).unwrap_or_default(),
    }
}

fn motion(stage: Stage) -> Motion {
    match stage {
        Stage::Copying => Motion::Copied,
        Stage::Freezing
        | Stage::Frozen
        | Stage::Lending
        | Stage::Thawing
        | Stage::Held
        | Stage::Releasing => Motion::Frozen,
        Stage::Starting
        | Stage::Running
        | Stage::Stopping
        | Stage::Exited
        | Stage::Failed
        | Stage::Silent
        | Stage::Preparing
        | Stage::Waiting
        | Stage::Restoring
        | Stage::Broken
        | Stage::Removing => Motion::Free,
    }
}

fn message(have: &Instance) -> String {
    if have.stage == Stage::Running && have.filling {
        return "running, but memory is still being filled in; the task can't migrate until that completes".into();
    }
    match (have.stage, &have.health) {
        (Stage::Stopping, Standing::Ill { why }) => why.clone(),
        (_, Standing::Ready | Standing::Unready { .. } | Standing::Ill { .. }) => have.message.clone(),
    }
}

fn absent(task: &TaskAssignment) -> TaskPhase {
    match task.desired {
        Desired::Run if task.ended => TaskPhase::Exited,
        Desired::Run => TaskPhase::Preparing,
        Desired::Stop => TaskPhase::Stopped,
    }
}

fn phase(task: &TaskAssignment, have: &Instance) -> TaskPhase {
    match have.stage {
        // On `Unknown`, the scheduler keeps the task's previous status.
        Stage::Silent => TaskPhase::Unknown,
        Stage::Starting | Stage::Preparing | Stage::Waiting | Stage::Restoring | Stage::Broken => {
            TaskPhase::Preparing
        }
        // Reporting `Running` would tell the scheduler that the checkpoint is no longer needed.
        Stage::Held | Stage::Releasing if have.is_to_be_restored(task) => TaskPhase::Preparing,
        Stage::Running
        | Stage::Copying
        | Stage::Freezing
        | Stage::Frozen
        | Stage::Lending
        | Stage::Thawing
        | Stage::Held
        | Stage::Releasing => TaskPhase::Running,
        Stage::Stopping | Stage::Removing => TaskPhase::Stopping,
        Stage::Failed => TaskPhase::Failed,
        Stage::Exited if task.desired == Desired::Stop => TaskPhase::Stopping,
        Stage::Exited => {
            if have.is_started_again(task) {
                TaskPhase::BackOff
            } else {
                TaskPhase::Exited
            }
        }
    }
}

fn migration_report(migration: &MigrationAssignment, observed: &Observed) -> Option<MigrationReport> {
    let (milestone, figures) = match migration.side {
        Side::Source => source(migration, observed)?,
        Side::Target => target(migration, observed)?,
    };
    Some(MigrationReport { migration: migration.migration, side: migration.side, milestone, figures })
}

/// Reports the outcome of a checkpoint assigned to this node. The checkpoint fails if its task isn't running.
fn checkpoint_report(order: &CheckpointAssignment, observed: &Observed) -> Option<CheckpointReport> {
    let Duty::Take { epoch, .. } = order.duty else { return None };
    let id = InstanceId { task: order.subject.task.clone(), epoch };
    let have = observed.instances.get(&id);
    let outcome = have
        .and_then(|have| have.capture.as_ref())
        .filter(|capture| capture.checkpoint == order.checkpoint)
        .and_then(|capture| capture.outcome.clone());
    let news = match (outcome, have.map(|have| have.stage)) {
        (Some(Ok((file, figures))), _) => CheckpointNews::Taken { file, figures },
        (Some(Err(failure)), _) => CheckpointNews::Failed { failure },
        (None, None | Some(Stage::Exited | Stage::Failed)) => {
            CheckpointNews::Failed { failure: "the container isn't running".into() }
        }
        (None, Some(_)) => return None,
    };
    Some(CheckpointReport { checkpoint: order.checkpoint.clone(), news })
}

/// Returns the instance's local state for `migration`, if it takes part in it.
fn part_in(instance: &Instance, migration: MigrationId) -> Option<&Part> {
    instance.part.as_ref().filter(|part| part.migration == migration)
}

fn failed(failure: impl Into<String>) -> Option<(Milestone, Figures)> {
    Some((Milestone::Failed { failure: failure.into() }, Figures::default()))
}

fn source(migration: &MigrationAssignment, observed: &Observed) -> Option<(Milestone, Figures)> {
    // The assignment carries the target's epoch, which is one higher than the source's.
    let epoch = dray_model::Epoch(migration.task.epoch.0.saturating_sub(1));
    let id = InstanceId { task: migration.task.task.clone(), epoch };
    let have = observed.instances.get(&id);
    if migration.phase >= MigrationPhase::Committed {
        return have.is_none().then(|| (Milestone::Cleaned, Figures::default()));
    }
    let Some(have) = have else { return failed("the container no longer exists") };
    match (have.stage, part_in(have, migration.migration)) {
        (_, Some(Part { failure: Some(failure), figures, .. })) => {
            Some((Milestone::Failed { failure: failure.clone() }, figures.clone()))
        }
        (Stage::Freezing | Stage::Frozen, Some(part)) => Some((Milestone::Frozen, part.figures.clone())),
        (Stage::Copying, Some(part)) => {
            let milestone = if part.converged { Milestone::Converged } else { Milestone::PreCopy };
            Some((milestone, part.figures.clone()))
        }
        (Stage::Exited | Stage::Failed, _) => failed("the container isn't running"),
        (Stage::Frozen, None) if have.may_be_frozen_for(migration) => {
            failed("the source node's agent restarted during the migration")
        }
        (
            Stage::Starting
            | Stage::Running
            | Stage::Stopping
            | Stage::Copying
            | Stage::Freezing
            | Stage::Frozen
            | Stage::Silent
            | Stage::Lending
            | Stage::Thawing
            | Stage::Preparing
            | Stage::Waiting
            | Stage::Restoring
            | Stage::Held
            | Stage::Releasing
            | Stage::Broken
            | Stage::Removing,
            _,
        ) => None,
    }
}

/// Returns the target's milestone after the migration has been committed.
fn owned(migration: &MigrationAssignment, have: Option<&Instance>) -> Option<Milestone> {
    let have = have?;
    let ran = has_run(have.stage);
    if ran && migration.phase == MigrationPhase::Committed {
        return Some(Milestone::Resumed);
    }
    let ended = ran || have.stage == Stage::Failed;
    (ended && !have.filling && migration.terms.is_postcopy()).then_some(Milestone::Filled)
}

/// Whether an instance in this stage has run on this node. It may exit or start its next migration before
/// `Resumed` is reported, and then never returns to `Running`.
fn has_run(stage: Stage) -> bool {
    match stage {
        Stage::Running
        | Stage::Stopping
        | Stage::Exited
        | Stage::Copying
        | Stage::Freezing
        | Stage::Frozen
        | Stage::Lending
        | Stage::Thawing => true,
        Stage::Starting
        | Stage::Failed
        | Stage::Silent
        | Stage::Preparing
        | Stage::Waiting
        | Stage::Restoring
        | Stage::Held
        | Stage::Releasing
        | Stage::Broken
        | Stage::Removing => false,
    }
}

fn target(migration: &MigrationAssignment, observed: &Observed) -> Option<(Milestone, Figures)> {
    let id = InstanceId { task: migration.task.task.clone(), epoch: migration.task.epoch };
    let have = observed.instances.get(&id);
    let part = have.and_then(|have| part_in(have, migration.migration));
    if migration.phase >= MigrationPhase::Committed {
        // A restarted agent has no local migration state, but must still report the milestone.
        let figures = part.map(|part| part.figures.clone()).unwrap_or_default();
        return owned(migration, have).map(|milestone| (milestone, figures));
    }
    let is_silent = have.is_some_and(|have| have.stage == Stage::Silent);
    let lost = migration.phase > MigrationPhase::Reserved && !is_silent;
    let Some((have, part)) = have.zip(part) else {
        return if lost { failed("the target node lost the container it had prepared") } else { None };
    };
    if let Some(failure) = &part.failure {
        return failed(failure.clone());
    }
    match have.stage {
        Stage::Waiting => Some((Milestone::Prepared, Figures::default())),
        Stage::Held => Some((Milestone::Restored, part.figures.clone())),
        Stage::Starting
        | Stage::Running
        | Stage::Stopping
        | Stage::Exited
        | Stage::Failed
        | Stage::Copying
        | Stage::Freezing
        | Stage::Frozen
        | Stage::Silent
        | Stage::Lending
        | Stage::Thawing
        | Stage::Preparing
        | Stage::Restoring
        | Stage::Releasing
        | Stage::Broken
        | Stage::Removing => None,
    }
}
