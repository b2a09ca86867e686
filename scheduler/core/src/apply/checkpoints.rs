//! Checkpoint lifecycle: creation, completion, failure and deletion.
//!
//! While a checkpoint is in progress, its task keeps its node and fencing epoch. A task stop, node
//! loss or node reboot fails the checkpoint in the same Raft log entry, and migrations are refused.
//!
//! If the task is to stop after the checkpoint, one entry completes the checkpoint and stops the
//! task.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{CheckpointEvent, CheckpointReport};
use dray_model::checkpoint::{
    CheckpointFile, CheckpointOrigin, CheckpointStats, CheckpointSubject,
};
use dray_model::ids::{CheckpointName, Epoch, NAME_MAX, NodeName, TaskId, WorkloadName};
use dray_model::migration::{DirtyTracking, MigrationParams};
use dray_model::spec::{MigrationMode, OnTimeout, Template, WorkloadSpec};
use dray_model::{Checkpoint, CheckpointPhase, DesiredState, Node, Task};

use super::admission::check_periodic_checkpoint;
use super::namespaces::check_within;
use super::stale_assumption;
use crate::checkpoints::{chain, choose_key, over_replicated};
use crate::command::{CheckpointRequest, ImportedCheckpoint};
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::place::checkpointing::{self, CheckpointPlan};
use crate::refusal::Refusal;
use crate::state::State;
use crate::version::ClusterVersion;

/// Number of failed checkpoints kept per workload for diagnosis, in addition to each task's latest
/// periodic attempt. Enough to show a pattern, but each stays in the replicated state.
const FAILED_CHECKPOINTS_KEPT: usize = 20;

/// Records a new checkpoint, which makes the task's node take it.
pub(super) fn create(state: &mut State, request: &CheckpointRequest) -> OpResult {
    let plan = checkpointing::check(state, &request.task, request.base.as_ref())?;
    let name = choose_name(state, request)?;
    let checkpoint = new_checkpoint(state, request, name.clone(), plan)?;

    // The origin `Policy` covers all of the planner's checkpoints: periodic ones, and a drain's.
    let is_periodic = request.origin == CheckpointOrigin::Policy && !checkpoint.is_by_drain();

    // A periodic checkpoint must fit its namespace's limit on stored bytes. Nobody would see a
    // refusal, so one that doesn't fit is recorded as failed.
    if is_periodic && let Err(refusal) = check_periodic_checkpoint(state, &request.task) {
        fail(state, checkpoint, &refusal.to_string());
    } else {
        let message = format!("{} on {}", request.task, checkpoint.node);
        state.put_checkpoint(checkpoint);
        state.info(&name, "Taking", message);
    }

    Ok(Reply::Checkpoint { name })
}

/// Returns the requested name if it is available, or a generated one if none is requested.
fn choose_name(state: &State, request: &CheckpointRequest) -> Result<CheckpointName, Refusal> {
    let Some(name) = &request.name else { return Ok(generate_name(state, &request.task)) };
    check_within("name", name.as_str(), request.task.namespace())?;
    check_name_unused(state, name)
}

/// Returns the record of a checkpoint that has yet to be taken.
fn new_checkpoint(
    state: &State,
    request: &CheckpointRequest,
    name: CheckpointName,
    plan: CheckpointPlan,
) -> Result<Checkpoint, Refusal> {
    let task = state.require_task(&request.task)?;
    let unknown_task = || Refusal::UnknownTask { task: request.task.clone() };
    let subject = subject(state, task, request.base.as_ref()).ok_or_else(unknown_task)?;

    // As in a migration, the timeout covers only the time until the task is frozen, so add the time
    // that the freeze may take. That is longer if the timeout forces the freeze, because all memory
    // may then still have to be copied.
    let params = plan.params;
    let may_be_forced = params.on_timeout == OnTimeout::Force;
    let now_ms = state.clock_ms();
    // The trial restore that precedes a stop copies all memory too.
    let has_trial = !request.leave_running && state.cluster_version() >= ClusterVersion::V2;
    let trial_ms = if has_trial { params.freeze_timeout_ms(true) } else { 0 };
    let deadline_ms = now_ms
        .saturating_add(trial_ms)
        .saturating_add(params.timeout_ms)
        .saturating_add(params.freeze_timeout_ms(may_be_forced));

    Ok(Checkpoint {
        name,
        subject,
        phase: CheckpointPhase::Taking,
        failure: None,
        reason: request.origin,
        node: plan.node,
        epoch: task.epoch,
        leave_running: request.leave_running,
        params,
        deadline_ms,
        created_ms: now_ms,
        file: None,
        stats: CheckpointStats::default(),
        needs: None,
        holders: BTreeSet::new(),
        deleted: false,
    })
}

/// Returns the checkpoint name if it is unused, and a refusal otherwise.
fn check_name_unused(state: &State, name: &CheckpointName) -> Result<CheckpointName, Refusal> {
    match state.checkpoint(name) {
        None => Ok(name.clone()),
        Some(_) => Err(Refusal::CheckpointExists { name: name.clone() }),
    }
}

/// Generates an unused checkpoint name from the task id and the current Raft log index.
fn generate_name(state: &State, task: &TaskId) -> CheckpointName {
    let mut number = state.applied();
    loop {
        let end = format!("-{number}");
        let mut begin = task.short();
        begin.truncate(NAME_MAX - end.len());

        if let Ok(name) =
            format!("{}{end}.{}", begin.trim_end_matches('-'), task.namespace()).parse()
            && state.checkpoint(&name).is_none()
        {
            return name;
        }

        // A user has already taken this name.
        number += 1;
    }
}

/// Captures the task's current identity and spec for the checkpoint record.
fn subject(state: &State, task: &Task, base: Option<&CheckpointName>) -> Option<CheckpointSubject> {
    let workload = state.workload(&task.id.workload)?;
    let template = Template::clone(state.template_of(task)?);
    let image = state.image(&template.container().image);
    Some(CheckpointSubject {
        task: task.id.clone(),
        labels: workload.labels.clone(),
        image_digest: image.map(|image| image.digest.clone()),
        spec: WorkloadSpec { template, ..workload.spec.clone() },
        revision: task.revision,
        ip: task.ip,
        base: base.cloned(),
        key: choose_key(state),
    })
}

/// Applies a node's report about one checkpoint.
pub(super) fn apply_report(state: &mut State, node: &NodeName, report: &CheckpointReport) {
    let Some(checkpoint) = state.checkpoint(&report.checkpoint).cloned() else { return };
    let awaited = checkpoint.phase == CheckpointPhase::Taking && checkpoint.node == *node;
    match &report.event {
        CheckpointEvent::Taken { file, stats } if awaited => {
            complete(state, checkpoint, file, *stats)
        }
        CheckpointEvent::Failed { failure } if awaited => {
            fail(state, checkpoint, &format!("{node}: {failure}"));
        }
        // The checkpoint was decided in the meantime. The node learns the outcome from its
        // assignment.
        CheckpointEvent::Taken { .. } | CheckpointEvent::Failed { .. } => {}
        CheckpointEvent::Held { digest } => add_holder(state, checkpoint, node, digest),
        CheckpointEvent::Dropped => remove_holder(state, checkpoint, node),
    }
}

/// Marks a checkpoint `Ready`. Without `leave_running`, the same Raft log entry stops the task, so
/// it never runs past the checkpointed state.
fn complete(
    state: &mut State,
    checkpoint: Checkpoint,
    file: &CheckpointFile,
    stats: CheckpointStats,
) {
    let name = checkpoint.name.clone();
    let task = checkpoint.subject.task.clone();
    let node = checkpoint.node.clone();
    let leave_running = checkpoint.leave_running;

    state.put_checkpoint(Checkpoint {
        phase: CheckpointPhase::Ready,
        file: Some(file.clone()),
        stats,
        holders: BTreeSet::from([node.clone()]),
        ..checkpoint
    });

    state.info(&name, "Ready", format!("{task} on {node}, {} bytes", file.size_bytes));
    if !leave_running {
        state.edit_task(&task, |task| {
            task.desired = DesiredState::Stop;
            task.suspended = Some(name.clone());
        });
        let message = format!("stopped by checkpoint {name}");
        state.info(&task, "Suspended", message);
    }
}

/// Records that a node holds a checkpoint's file. The node doesn't count as a holder if the digest
/// differs, or if the checkpoint isn't `Ready` and so has no digest.
fn add_holder(state: &mut State, mut checkpoint: Checkpoint, node: &NodeName, digest: &str) {
    if checkpoint.file.as_ref().is_none_or(|file| file.digest != digest) {
        remove_holder(state, checkpoint, node);
    } else if checkpoint.holders.insert(node.clone()) {
        state.put_checkpoint(checkpoint);
    }
}

fn remove_holder(state: &mut State, mut checkpoint: Checkpoint, node: &NodeName) {
    if !checkpoint.holders.remove(node) {
        return;
    }

    let name = checkpoint.name.clone();
    let nobody = checkpoint.holders.is_empty();
    state.put_checkpoint(checkpoint);

    if nobody {
        state.warn(
            &name,
            "FileLost",
            format!("the last copy of the checkpoint file, on {node}, is gone"),
        );
    }
}

/// Removes surplus nodes from the holders of each checkpoint file that has more copies than it
/// needs.
pub(super) fn release_surplus_files(state: &mut State) -> OpResult {
    for (name, holders) in over_replicated(state) {
        if let Some(checkpoint) = state.checkpoint(&name).cloned() {
            state.put_checkpoint(Checkpoint { holders, ..checkpoint });
        }
    }
    Ok(Reply::Done)
}

/// Whether a node's report about a checkpoint only repeats what the replicated state already
/// records.
pub(super) fn is_redundant(state: &State, node: &NodeName, report: &CheckpointReport) -> bool {
    let CheckpointEvent::Held { digest } = &report.event else { return false };
    let checkpoint = state.checkpoint(&report.checkpoint).filter(|c| c.holders.contains(node));
    checkpoint.and_then(|c| c.file.as_ref()).is_some_and(|file| file.digest == *digest)
}

/// Given a node's complete list of checkpoint files, records that it no longer holds a copy of any
/// other checkpoint.
pub(super) fn forget_unreported(state: &mut State, node: &NodeName, reported: &[CheckpointReport]) {
    let gone: Vec<Checkpoint> = unreported(state, node, reported).cloned().collect();
    for checkpoint in gone {
        remove_holder(state, checkpoint, node);
    }
}

/// The checkpoints whose files a node holds according to the replicated state, but that the node
/// didn't report.
pub(super) fn unreported<'a>(
    state: &'a State,
    node: &'a NodeName,
    named: &'a [CheckpointReport],
) -> impl Iterator<Item = &'a Checkpoint> {
    let named: BTreeSet<_> = named.iter().map(|report| &report.checkpoint).collect();
    let held = state.checkpoints().values().filter(|c| c.holders.contains(node));
    held.filter(move |c| !named.contains(&c.name))
}

/// Records that a deleted node no longer holds a copy of any checkpoint file.
pub(super) fn forget_holder(state: &mut State, node: &Node) {
    let taken = state.checkpoints().values().filter(|c| c.node == node.name && c.needs.is_none());
    for checkpoint in taken.cloned().collect::<Vec<_>>() {
        // Copy the node's capabilities, which can't be looked up once the node is gone.
        let needs = Some(Box::new(node.info.capabilities.clone()));
        state.put_checkpoint(Checkpoint { needs, ..checkpoint });
    }
    forget_unreported(state, &node.name, &[]);
}

/// The only place where a checkpoint becomes `Failed`. Also prunes the workload's oldest failed
/// checkpoints.
fn fail(state: &mut State, checkpoint: Checkpoint, failure: &str) {
    let name = checkpoint.name.clone();
    let workload = checkpoint.subject.task.workload.clone();
    let reason = failure.lines().next().unwrap_or_default();
    let message = format!("{}: {reason}", checkpoint.subject.task);
    let failure = Some(failure.to_owned());
    state.put_checkpoint(Checkpoint { phase: CheckpointPhase::Failed, failure, ..checkpoint });
    state.warn(&name, "Failed", message);

    let attempts = last_attempts(state, &workload);
    let mut failed = failed(state, &workload);
    failed.retain(|name| !attempts.contains(name));

    let surplus = failed.len().saturating_sub(FAILED_CHECKPOINTS_KEPT);
    for name in failed.iter().take(surplus) {
        state.remove_checkpoint(name);
    }

    collect_garbage(state);
}

/// A workload's failed checkpoints, oldest first.
fn failed(state: &State, workload: &WorkloadName) -> Vec<CheckpointName> {
    let failed = state.checkpoints().values();
    let failed = failed
        .filter(|c| c.phase == CheckpointPhase::Failed && c.subject.task.workload == *workload);
    let mut failed: Vec<_> = failed.map(|c| (c.created_ms, c.name.clone())).collect();
    failed.sort_unstable();
    failed.into_iter().map(|(_, name)| name).collect()
}

/// The latest periodic checkpoint attempt for each task of a workload. The next attempt is
/// scheduled relative to it.
fn last_attempts(state: &State, workload: &WorkloadName) -> BTreeSet<CheckpointName> {
    let made = state.checkpoints().values();
    let made = made
        .filter(|c| c.reason == CheckpointOrigin::Policy && c.subject.task.workload == *workload);
    let mut last: BTreeMap<&TaskId, (u64, &CheckpointName)> = BTreeMap::new();
    for checkpoint in made {
        let this = (checkpoint.created_ms, &checkpoint.name);
        let latest = last.entry(&checkpoint.subject.task).or_insert(this);
        *latest = this.max(*latest);
    }
    last.into_values().map(|(_, name)| name.clone()).collect()
}

/// Removes the failed checkpoints of a deleted workload.
pub(super) fn forget_failed(state: &mut State, workload: &WorkloadName) {
    for name in failed(state, workload).iter() {
        state.remove_checkpoint(name);
    }
}

/// Fails all in-progress checkpoints that satisfy a condition.
pub(super) fn fail_where(
    state: &mut State,
    failure: &str,
    condition: impl Fn(&Checkpoint) -> bool,
) {
    let taking =
        state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking && condition(c));
    for checkpoint in taking.cloned().collect::<Vec<_>>() {
        fail(state, checkpoint, failure);
    }
}

/// Fails the task's in-progress checkpoint, if any.
pub(super) fn fail_of_task(state: &mut State, task: &TaskId, failure: &str) {
    fail_where(state, failure, |checkpoint| checkpoint.subject.task == *task);
}

/// Fails a checkpoint that the planner found past its deadline.
pub(super) fn time_out(state: &mut State, name: &CheckpointName, failure: &str) -> OpResult {
    let checkpoint = existing(state, name)?;
    if checkpoint.phase != CheckpointPhase::Taking {
        return Err(stale_assumption(format!("checkpoint {name} is in progress")));
    }
    fail(state, checkpoint, failure);
    Ok(Reply::Done)
}

/// Marks a checkpoint as deleted. Its file is kept as long as an incremental checkpoint depends on
/// it.
pub(super) fn delete(state: &mut State, name: &CheckpointName) -> OpResult {
    let checkpoint = existing(state, name)?;
    let restored = state.tasks().values().find(|task| task.restore.as_ref() == Some(name));
    if let Some(task) = restored {
        return Err(Refusal::CheckpointInUse { name: name.clone(), task: task.id.clone() });
    }

    let message = format!("deleted checkpoint of task {}", checkpoint.subject.task);
    state.put_checkpoint(Checkpoint { deleted: true, ..checkpoint });
    collect_garbage(state);
    state.info(name, "Deleted", message);

    Ok(Reply::Done)
}

/// Removes the records of deleted checkpoints, except those that a live checkpoint depends on.
fn collect_garbage(state: &mut State) {
    let wanted =
        state.checkpoints().values().filter(|c| !c.deleted && c.phase != CheckpointPhase::Failed);
    let mut bases = BTreeSet::new();
    for checkpoint in wanted {
        for base in chain(state, checkpoint).skip(1) {
            // Stop at the first base already seen: the rest of its chain has been seen too.
            if !bases.insert(&base.name) {
                break;
            }
        }
    }

    let deleted = state.checkpoints().values().filter(|c| c.deleted && !bases.contains(&c.name));
    let names: Vec<CheckpointName> = deleted.map(|c| c.name.clone()).collect();
    for name in names.iter() {
        state.remove_checkpoint(name);
    }
}

/// Records a checkpoint file that was uploaded to a node. The checkpoint may have been taken in any
/// namespace, so its references to its task and its secrets are moved into the namespace of its new
/// name.
pub(super) fn import(state: &mut State, imported: &ImportedCheckpoint) -> OpResult {
    let ImportedCheckpoint { node, name, subject, file, stats, needs } = imported;
    state.require_node(node)?;
    let name = check_name_unused(state, name)?;
    let message =
        format!("checkpoint of {} imported on {node}, {} bytes", subject.task, file.size_bytes);

    let subject = CheckpointSubject {
        task: TaskId {
            workload: subject.task.workload.in_namespace(name.namespace()),
            ..subject.task
        },
        spec: subject.spec.clone().in_namespace(name.namespace()),
        // An imported file is always a full checkpoint, never an incremental one.
        base: None,
        ..*subject.clone()
    };
    let stored = checkpoint_of_file(&name, subject, node, file);

    state.put_checkpoint(Checkpoint {
        created_ms: state.clock_ms(),
        stats: *stats,
        needs: Some(needs.clone()),
        ..stored
    });
    state.info(&name, "Imported", message);

    Ok(Reply::Checkpoint { name })
}

/// Returns the record of a checkpoint of which the log knows only a file on a node. The fields that
/// matter only while a checkpoint is being taken have placeholders.
pub(super) fn checkpoint_of_file(
    name: &CheckpointName,
    subject: CheckpointSubject,
    node: &NodeName,
    file: &CheckpointFile,
) -> Checkpoint {
    Checkpoint {
        name: name.clone(),
        subject,
        phase: CheckpointPhase::Ready,
        failure: None,
        reason: CheckpointOrigin::Import,
        node: node.clone(),
        epoch: Epoch(0),
        leave_running: true,
        params: placeholder_params(),
        deadline_ms: 0,
        created_ms: file.at_ms,
        file: Some(file.clone()),
        stats: Default::default(),
        needs: None,
        holders: BTreeSet::from([node.clone()]),
        deleted: false,
    }
}

/// Placeholder migration parameters for an imported checkpoint.
fn placeholder_params() -> MigrationParams {
    MigrationParams {
        mode: MigrationMode::StopCopy,
        dirty_tracking: DirtyTracking::None,
        downtime_budget_ms: 0,
        max_downtime_ms: None,
        allow_file_renumbering: false,
        timeout_ms: 0,
        is_stall_timeout: false,
        on_timeout: OnTimeout::Cancel,
        bandwidth_bytes_per_s: None,
        engine: dray_model::spec::MigrationEngine::Criu,
        verify: dray_model::spec::Verification::State,
    }
}

fn existing(state: &State, name: &CheckpointName) -> Result<Checkpoint, Refusal> {
    let found = state.checkpoint(name).filter(|checkpoint| !checkpoint.deleted);
    found.cloned().ok_or_else(|| Refusal::UnknownCheckpoint { name: name.clone() })
}
