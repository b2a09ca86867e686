//! Checkpoints begin, come to be or fail, and go.
//!
//! While one is being taken its task runs on at the same node and epoch: whatever would change that, a stop, the loss
//! or a new start of the node, fails it by the same entry; a migration is refused.

use super::{tasks, workloads};
use crate::checkpoints::{after_boot, chain, restorable, surplus};
use crate::outcome::Reply;
use crate::place::checkpointing::check;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::assignment::{CheckpointNews, CheckpointReport};
use dray_model::checkpoint::{CheckpointFigures, CheckpointFile, Origin, Subject};
use dray_model::event::Level;
use dray_model::ids::{CheckpointName, Epoch, NAME_MAX, NodeName, TaskId, WorkloadName};
use dray_model::job::JobPolicy;
use dray_model::migration::{Engine, Terms};
use dray_model::node::Capabilities;
use dray_model::spec::{MigrationMode, OnTimeout, Template, WorkloadKind, WorkloadSpec};
use dray_model::{Checkpoint, CheckpointPhase, Desired, Node, Task, image};
use std::collections::{BTreeMap, BTreeSet};

/// How many failed ones are kept of each workload, so that people can read why; besides the last attempt of its policy at
/// each task.
const FAILED_KEPT: usize = 20;

/// What is to be taken.
pub(super) struct Wanted<'a> {
    pub(super) task: &'a TaskId,
    pub(super) name: Option<&'a CheckpointName>,
    pub(super) leave_running: bool,
    pub(super) base: Option<&'a CheckpointName>,
    pub(super) origin: Origin,
}

/// Asks the task's node to take a checkpoint.
pub(super) fn create(state: &mut State, wanted: &Wanted<'_>) -> Result<Reply, Refusal> {
    let begin = check(state, wanted.task, wanted.base)?;
    let name = match wanted.name {
        Some(name) => free(state, name)?,
        None => name_for(state, wanted.task),
    };
    let unknown = || Refusal::UnknownTask { task: wanted.task.clone() };
    let task = state.task(wanted.task).cloned().ok_or_else(unknown)?;
    let subject = subject(state, &task, wanted.base).ok_or_else(unknown)?;
    let (now_ms, terms) = (state.clock_ms(), begin.terms);
    let forced = terms.on_timeout == OnTimeout::Force;
    let message = format!("{} on {}", task.id, begin.node);
    state.put_checkpoint(Checkpoint {
        name: name.clone(),
        subject,
        phase: CheckpointPhase::Taking,
        failure: None,
        reason: wanted.origin,
        node: begin.node,
        epoch: task.epoch,
        leave_running: wanted.leave_running,
        terms,
        deadline_ms: now_ms.saturating_add(terms.timeout_ms).saturating_add(terms.frozen_ms(forced)),
        created_ms: now_ms,
        file: None,
        figures: CheckpointFigures::default(),
        needs: None,
        holders: BTreeSet::new(),
        deleted: false,
    });
    note(state, Level::Info, &name, "Taking", message);
    Ok(Reply::Checkpoint { name })
}

/// Whether a name can be given.
fn free(state: &State, name: &CheckpointName) -> Result<CheckpointName, Refusal> {
    match state.checkpoint(name) {
        None => Ok(name.clone()),
        Some(_) => Err(Refusal::CheckpointExists { name: name.clone() }),
    }
}

/// A name that no checkpoint has: the entry's index is in it.
fn name_for(state: &State, task: &TaskId) -> CheckpointName {
    let mut number = state.applied();
    loop {
        let end = format!("-{number}");
        let mut begin = task.to_string();
        begin.truncate(NAME_MAX - end.len());
        if let Ok(name) = format!("{}{end}", begin.trim_end_matches('-')).parse()
            && state.checkpoint(&name).is_none()
        {
            return name;
        }
        // A user has chosen just this one.
        number += 1;
    }
}

/// What the task is now.
fn subject(state: &State, task: &Task, base: Option<&CheckpointName>) -> Option<Subject> {
    let workload = state.workload(&task.id.workload)?;
    let template = Template::clone(state.template(&task.id.workload, task.revision)?);
    let image = state.image(&template.container().image);
    Some(Subject {
        task: task.id.clone(),
        labels: workload.labels.clone(),
        image_digest: image.map(|image| image.digest.clone()),
        spec: WorkloadSpec { template, ..workload.spec.clone() },
        revision: task.revision,
        ip: task.ip,
        base: base.cloned(),
    })
}

/// What a node says of checkpoints.
pub(super) fn news(state: &mut State, node: &NodeName, report: &CheckpointReport) {
    let Some(checkpoint) = state.checkpoint(&report.checkpoint).cloned() else { return };
    let awaited = checkpoint.phase == CheckpointPhase::Taking && checkpoint.node == *node;
    match &report.news {
        CheckpointNews::Taken { file, figures } if awaited => taken(state, checkpoint, file, *figures),
        CheckpointNews::Failed { failure } if awaited => {
            fail(state, checkpoint, &format!("{node}: {failure}"));
        }
        // What was decided meanwhile: the node learns that from its assignment.
        CheckpointNews::Taken { .. } | CheckpointNews::Failed { .. } => {}
        CheckpointNews::Held { digest } => held(state, checkpoint, node, digest),
        CheckpointNews::Dropped => dropped(state, checkpoint, node),
    }
}

/// The file is there. A task that isn't to go on is ended by the same entry: it never runs past what the file shows.
fn taken(state: &mut State, checkpoint: Checkpoint, file: &CheckpointFile, figures: CheckpointFigures) {
    let (name, task) = (checkpoint.name.clone(), checkpoint.subject.task.clone());
    let (node, leave_running) = (checkpoint.node.clone(), checkpoint.leave_running);
    state.put_checkpoint(Checkpoint {
        phase: CheckpointPhase::Ready,
        file: Some(file.clone()),
        figures,
        holders: BTreeSet::from([node.clone()]),
        ..checkpoint
    });
    note(state, Level::Info, &name, "Ready", format!("{task} on {node}, {} bytes", file.size_bytes));
    if !leave_running {
        state.edit_task(&task, |task| {
            task.desired = Desired::Stop;
            task.suspended = Some(name.clone());
        });
        let message = format!("stopped by checkpoint {name}");
        state.event(Level::Info, format!("task/{task}"), "Suspended", message);
    }
}

/// Only Ready ones have a file to compare with. A node that has another one by that name hasn't got it.
fn held(state: &mut State, mut checkpoint: Checkpoint, node: &NodeName, digest: &str) {
    if checkpoint.file.as_ref().is_none_or(|file| file.digest != digest) {
        dropped(state, checkpoint, node);
    } else if checkpoint.holders.insert(node.clone()) {
        state.put_checkpoint(checkpoint);
    }
}

fn dropped(state: &mut State, mut checkpoint: Checkpoint, node: &NodeName) {
    if !checkpoint.holders.remove(node) {
        return;
    }
    let (name, nobody) = (checkpoint.name.clone(), checkpoint.holders.is_empty());
    state.put_checkpoint(checkpoint);
    if nobody {
        note(state, Level::Warning, &name, "Dropped", format!("{node} was the last that had its file"));
    }
}

/// What isn't needed where it is goes.
pub(super) fn release(state: &mut State) -> Result<Reply, Refusal> {
    for (name, holders) in surplus(state) {
        if let Some(checkpoint) = state.checkpoint(&name).cloned() {
            state.put_checkpoint(Checkpoint { holders, ..checkpoint });
        }
    }
    Ok(Reply::Done)
}

/// Whether this is what the node has said before.
pub(super) fn is_known(state: &State, node: &NodeName, report: &CheckpointReport) -> bool {
    let CheckpointNews::Held { digest } = &report.news else { return false };
    let checkpoint = state.checkpoint(&report.checkpoint).filter(|c| c.holders.contains(node));
    checkpoint.and_then(|c| c.file.as_ref()).is_some_and(|file| file.digest == *digest)
}

/// A node says which files it has: it no longer has the others.
pub(super) fn forget_unnamed(state: &mut State, node: &NodeName, named: &[CheckpointReport]) {
    let gone: Vec<Checkpoint> = unnamed(state, node, named).cloned().collect();
    gone.into_iter().for_each(|checkpoint| dropped(state, checkpoint, node));
}

/// The files that a node is said to have, and doesn't name.
pub(super) fn unnamed<'a>(
    state: &'a State,
    node: &'a NodeName,
    named: &'a [CheckpointReport],
) -> impl Iterator<Item = &'a Checkpoint> {
    let named: BTreeSet<_> = named.iter().map(|report| &report.checkpoint).collect();
    let held = state.checkpoints().values().filter(|c| c.holders.contains(node));
    held.filter(move |c| !named.contains(&c.name))
}

/// A node is gone for good, and the files that it had.
pub(super) fn forget_holder(state: &mut State, node: &Node) {
    let taken = state.checkpoints().values().filter(|c| c.node == node.name && c.needs.is_none());
    for checkpoint in taken.cloned().collect::<Vec<_>>() {
        // Nobody could look that up any more.
        let needs = Some(Box::new(node.about.capabilities.clone()));
        state.put_checkpoint(Checkpoint { needs, ..checkpoint });
    }
    forget_unnamed(state, &node.name, &[]);
}

/// The one place where a checkpoint becomes `Failed`. The oldest failed ones of a workload are forgotten for it.
fn fail(state: &mut State, checkpoint: Checkpoint, failure: &str) {
    let (name, workload) = (checkpoint.name.clone(), checkpoint.subject.task.workload.clone());
    let reason = failure.lines().next().unwrap_or_default();
    let message = format!("{}: {reason}", checkpoint.subject.task);
    state.put_checkpoint(Checkpoint {
        phase: CheckpointPhase::Failed,
        failure: Some(failure.to_owned()),
        ..checkpoint
    });
    note(state, Level::Warning, &name, "Failed", message);
    let attempts = last_attempts(state, &workload);
    let mut failed = failed(state, &workload);
    failed.retain(|name| !attempts.contains(name));
    let surplus = failed.len().saturating_sub(FAILED_KEPT);
    failed.iter().take(surplus).for_each(|name| state.remove_checkpoint(name));
    tidy(state);
}

/// A workload's failed ones, the oldest first.
fn failed(state: &State, workload: &WorkloadName) -> Vec<CheckpointName> {
    let failed = state.checkpoints().values();
    let failed =
        failed.filter(|c| c.phase == CheckpointPhase::Failed && c.subject.task.workload == *workload);
    let mut failed: Vec<_> = failed.map(|c| (c.created_ms, c.name.clone())).collect();
    failed.sort_unstable();
    failed.into_iter().map(|(_, name)| name).collect()
}

/// What a policy has asked for last, of each task of a workload: the next is due so long after it.
fn last_attempts(state: &State, workload: &WorkloadName) -> BTreeSet<CheckpointName> {
    let made = state.checkpoints().values();
    let made = made.filter(|c| c.reason == Origin::Policy && c.subject.task.workload == *workload);
    let mut last: BTreeMap<&TaskId, (u64, &CheckpointName)> = BTreeMap::new();
    for checkpoint in made {
        let this = (checkpoint.created_ms, &checkpoint.name);
        let latest = last.entry(&checkpoint.subject.task).or_insert(this);
        *latest = this.max(*latest);
    }
    last.into_values().map(|(_, name)| name.clone()).collect()
}

/// A workload is gone: nobody asks why its checkpoints failed.
pub(super) fn forget_failed(state: &mut State, workload: &WorkloadName) {
    failed(state, workload).iter().for_each(|name| state.remove_checkpoint(name));
}

/// Fails all that are being taken and satisfy a condition.
pub(super) fn fail_where(state: &mut State, failure: &str, condition: impl Fn(&Checkpoint) -> bool) {
    let taking = state.checkpoints().values().filter(|c| c.phase == CheckpointPhase::Taking && condition(c));
    for checkpoint in taking.cloned().collect::<Vec<_>>() {
        fail(state, checkpoint, failure);
    }
}

/// Fails what is being taken of a task.
pub(super) fn fail_of_task(state: &mut State, task: &TaskId, failure: &str) {
    fail_where(state, failure, |checkpoint| checkpoint.subject.task == *task);
}

/// The planner's word that the time is up.
pub(super) fn give_up(state: &mut State, name: &CheckpointName, failure: &str) -> Result<Reply, Refusal> {
    let checkpoint = existing(state, name)?;
    if checkpoint.phase != CheckpointPhase::Taking {
        return Err(Refusal::Overtaken { what: format!("checkpoint {name} is being taken") });
    }
    fail(state, checkpoint, failure);
    Ok(Reply::Done)
}

/// Forgets a checkpoint. Its file goes with the last that builds on it.
pub(super) fn delete(state: &mut State, name: &CheckpointName) -> Result<Reply, Refusal> {
    let checkpoint = existing(state, name)?;
    let restored = state.tasks().values().find(|task| task.restore.as_ref() == Some(name));
    if let Some(task) = restored {
        return Err(Refusal::CheckpointInUse { name: name.clone(), task: task.id.clone() });
    }
    let message = format!("it was of {}", checkpoint.subject.task);
    state.put_checkpoint(Checkpoint { deleted: true, ..checkpoint });
    tidy(state);
    note(state, Level::Info, name, "Deleted", message);
    Ok(Reply::Done)
}

/// Forgets what was deleted, but for what something that is wanted builds on.
fn tidy(state: &mut State) {
    let wanted = state.checkpoints().values().filter(|c| !c.deleted && c.phase != CheckpointPhase::Failed);
    let mut bases = BTreeSet::new();
    for checkpoint in wanted {
        // Below one that is known, all are.
        chain(state, checkpoint).skip(1).take_while(|base| bases.insert(&base.name)).for_each(drop);
    }
    let deleted = state.checkpoints().values().filter(|c| c.deleted && !bases.contains(&c.name));
    let names: Vec<CheckpointName> = deleted.map(|c| c.name.clone()).collect();
    names.iter().for_each(|name| state.remove_checkpoint(name));
}

/// What is known of a file that came from outside.
pub(super) struct Imported<'a> {
    pub(super) subject: &'a Subject,
    pub(super) file: &'a CheckpointFile,
    pub(super) figures: &'a CheckpointFigures,
    pub(super) needs: &'a Capabilities,
}

/// It is on a node.
pub(super) fn import(
    state: &mut State,
    node: &NodeName,
    name: &CheckpointName,
    &Imported { subject, file, figures, needs }: &Imported<'_>,
) -> Result<Reply, Refusal> {
    state.node(node).ok_or_else(|| Refusal::UnknownNode { node: node.clone() })?;
    let name = free(state, name)?;
    let message = format!("{} through {node}, {} bytes", subject.task, file.size_bytes);
    state.put_checkpoint(Checkpoint {
        name: name.clone(),
        subject: Subject { base: None, ..subject.clone() },
        phase: CheckpointPhase::Ready,
        failure: None,
        reason: Origin::Import,
        node: node.clone(),
        epoch: Epoch(0),
        leave_running: true,
        terms: nothing_to_do(),
        deadline_ms: 0,
        created_ms: state.clock_ms(),
        file: Some(file.clone()),
        figures: *figures,
        needs: Some(Box::new(needs.clone())),
        holders: BTreeSet::from([node.clone()]),
        deleted: false,
    });
    note(state, Level::Info, &name, "Imported", message);
    Ok(Reply::Checkpoint { name })
}

/// The terms of what was taken elsewhere.
fn nothing_to_do() -> Terms {
    Terms {
        mode: MigrationMode::StopCopy,
        engine: Engine::None,
        downtime_budget_ms: 0,
        timeout_ms: 0,
        on_timeout: OnTimeout::Cancel,
        bandwidth_bytes_per_s: None,
        verify: dray_model::spec::Verification::State,
    }
}

/// Makes a task what it was.
pub(super) fn restore(
    state: &mut State,
    name: &CheckpointName,
    as_workload: Option<&WorkloadName>,
) -> Result<Reply, Refusal> {
    let subject = restorable(state, name)?.subject.clone();
    match as_workload {
        None => restore_in_place(state, name, &subject),
        Some(workload) => restore_as(state, name, subject, workload),
    }
}

/// The task ends, if it runs, and is placed as one that goes on from the checkpoint.
fn restore_in_place(state: &mut State, name: &CheckpointName, subject: &Subject) -> Result<Reply, Refusal> {
    check_place(state, name, subject)?;
    let id = &subject.task;
    let unknown = || Refusal::UnknownTask { task: id.clone() };
    let task = state.task(id).cloned().ok_or_else(unknown)?;
    if task.desired == Desired::Run && !state.is_vacant(&task) {
        tasks::stop(state, id)?;
    }
    state.edit_task(id, |task| {
        task.restore = Some(name.clone());
        if task.suspended.take().is_some() {
            // What was said of its waiting isn't so any more.
            task.observed.message.clear();
        }
    });
    state.event(Level::Info, format!("task/{id}"), "Restoring", format!("from checkpoint {name}"));
    Ok(Reply::Task { task: id.clone() })
}

/// A node's machine was started anew: its tasks go back to their checkpoints that would do so after its loss.
pub(super) fn restore_on(state: &mut State, node: &NodeName) {
    let chosen = state.tasks_on(node).filter_map(|task| after_boot(state, task));
    let names: Vec<CheckpointName> = chosen.map(|checkpoint| checkpoint.name.clone()).collect();
    for name in names {
        // Refused for a task that is surplus.
        let _ = restore(state, &name, None);
    }
}

/// Whether what the checkpoint is of is still there, and the same.
fn check_place(state: &State, name: &CheckpointName, subject: &Subject) -> Result<(), Refusal> {
    let id = &subject.task;
    let no_place = |why: String| Refusal::NoPlace { name: name.clone(), task: id.clone(), why };
    let workload = &id.workload;
    let Some(found) = state.workload(workload) else {
        return Err(no_place(format!("there is no workload {workload} any more")));
    };
    if found.deleting {
        return Err(no_place(format!("workload {workload} is being deleted")));
    }
    if !found.wants(id.slot) || state.task(id).is_none() {
        return Err(no_place(format!("workload {workload} has no such task; scale it up")));
    }
    let now = state.template(workload, found.revision);
    if now.is_some_and(|now| subject.spec.template.goes_on_as(now)) {
        return Ok(());
    }
    let (now, then) = (now.map(|now| &now.container().image), &subject.spec.template.container().image);
    let called = image::name(then);
    Err(no_place(match now {
        Some(now) if now != then && image::name(now) == called => {
            format!("workload {workload} runs other content of image {called} since")
        }
        _ => format!("the template of workload {workload} has changed since; apply the manifest of then"),
    }))
}

/// A new workload with one task, which goes on from the checkpoint.
fn restore_as(
    state: &mut State,
    name: &CheckpointName,
    subject: Subject,
    workload: &WorkloadName,
) -> Result<Reply, Refusal> {
    if state.workload(workload).is_some() {
        return Err(Refusal::WorkloadExists { name: workload.clone() });
    }
    let spec = alone(subject.spec);
    workloads::check_new(state, workload, &subject.labels, &spec)?;
    let ip = tasks::address(state)?;
    workloads::put_new(state, workload, &subject.labels, &spec);
    let id = TaskId { workload: workload.clone(), slot: 0 };
    tasks::put_new(state, id.clone(), 1, ip, Some(name.clone()));
    let message = format!("from checkpoint {name} of {}", subject.task);
    state.event(Level::Info, format!("task/{id}"), "Restoring", message);
    Ok(Reply::Task { task: id })
}

/// The spec of a workload that has only the task of a checkpoint.
fn alone(spec: WorkloadSpec) -> WorkloadSpec {
    let kind = match spec.kind {
        WorkloadKind::Service | WorkloadKind::Daemon => WorkloadKind::Service,
        WorkloadKind::Job | WorkloadKind::Cron => WorkloadKind::Job,
    };
    let job = spec.job.map(|job| JobPolicy { completions: 1, ..job });
    WorkloadSpec { kind, replicas: 1, job, cron: None, ..spec }
}

fn existing(state: &State, name: &CheckpointName) -> Result<Checkpoint, Refusal> {
    let found = state.checkpoint(name).filter(|checkpoint| !checkpoint.deleted);
    found.cloned().ok_or_else(|| Refusal::UnknownCheckpoint { name: name.clone() })
}

fn note(state: &mut State, level: Level, name: &CheckpointName, reason: &str, message: String) {
    state.event(level, format!("checkpoint/{name}"), reason, message);
}
