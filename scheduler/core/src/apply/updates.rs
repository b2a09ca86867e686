//! Rolling updates: starting, completing, failing, pausing and rolling back revisions.

use super::admission::check_rollback;
use super::daemons::reassign_slots_of;
use super::network::unpublish_taken_ports;
use super::stale;
use super::workloads::{check_feasible, editable, unchanged, updated};
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::ids::WorkloadName;
use dray_model::spec::{Template, WorkloadSpec};
use dray_model::update::{
    OnFailure, REVISIONS_KEPT, Revision, RevisionOrigin, Rollout, TaskFailure, UpdateOrder,
};
use dray_model::{Task, TaskPhase, Workload};
use std::sync::Arc;

/// Stores a new revision of a workload, after a template change or a restart, and starts its rollout.
pub(super) fn put_revision(state: &mut State, old: &Workload, new: Workload, origin: RevisionOrigin) {
    let policy = new.spec.update;
    let surge =
        if policy.order == UpdateOrder::StartFirst { policy.parallelism.min(new.spec.replicas) } else { 0 };
    let rollout = rollout(state, old, origin).filter(|_| new.wanted() > 0);
    let rollout = rollout.map(|rollout| Rollout { surge, ..rollout });
    let mut new = Workload { rollout, ..new };
    if new.revisions.is_empty() {
        add_to_history(&mut new, old.revision, revision_of(old, RevisionOrigin::Apply, old.created_ms));
    }
    let (name, revision) = (new.name.clone(), new.revision);
    let record = revision_of(&new, origin, state.clock_ms());
    add_to_history(&mut new, revision, record);
    state.put_workload(new);
    if origin != RevisionOrigin::Restart {
        adopt_matching_tasks(state, &name, revision);
    }
}

/// The rolling update state for a new revision, or `None` if no task has been ready, so there is nothing to
/// disrupt. The rollback target is the last revision that worked; a rollback has no rollback target itself.
fn rollout(state: &State, old: &Workload, origin: RevisionOrigin) -> Option<Rollout> {
    let works = |task: &Task| task.revision == old.revision && task.observed.has_been_ready();
    let from = match (origin, old.rollout) {
        (RevisionOrigin::Rollback { .. }, _) => None,
        (RevisionOrigin::Apply | RevisionOrigin::Restart | RevisionOrigin::Undo { .. }, Some(unfinished)) => {
            let failed = old.revisions.get(&old.revision).is_some_and(|known| known.failure.is_some());
            unfinished.from.or(Some(old.revision).filter(|_| !failed))
        }
        (RevisionOrigin::Apply | RevisionOrigin::Restart | RevisionOrigin::Undo { .. }, None) => {
            state.tasks_of(&old.name).any(works).then_some(Some(old.revision))?
        }
    };
    let from = from.filter(|from| origin != RevisionOrigin::Undo { to: *from });
    Some(Rollout { from, since_ms: state.clock_ms(), paused: false, surge: 0 })
}

fn revision_of(workload: &Workload, origin: RevisionOrigin, created_ms: u64) -> Revision {
    let image = workload.spec.template.container().image.clone();
    let sidecars = workload.spec.template.secondary_containers();
    let secondary_images = sidecars.map(|other| (other.name.clone(), other.image.clone())).collect();
    Revision { created_ms, origin, image, secondary_images, failure: None }
}

/// Adds a revision to the workload's history and prunes the oldest ones, except the revision that a failed
/// update would roll back to.
fn add_to_history(workload: &mut Workload, number: u64, revision: Revision) {
    let from = workload.rollout.and_then(|rollout| rollout.from);
    workload.revisions.insert(number, revision);
    while workload.revisions.len() > REVISIONS_KEPT {
        let oldest = workload.revisions.keys().copied().find(|known| Some(*known) != from);
        oldest.and_then(|oldest| workload.revisions.remove(&oldest));
    }
}

/// Moves tasks whose template equals the new revision's to that revision instead of replacing them. A
/// rollback thus keeps the tasks that the failed update didn't reach.
fn adopt_matching_tasks(state: &mut State, name: &WorkloadName, revision: u64) {
    let Some(template) = state.template(name, revision).cloned() else { return };
    let same = |of: u64| of != revision && state.template(name, of).is_some_and(|other| *other == template);
    let Some(spec) = state.workload(name).map(|workload| &workload.spec) else { return };
    let keeps_address =
        |task: &Task| crate::floating_ips::choose(state, &task.id, spec) == Ok(task.floating_ip);
    let kept =
        state.tasks_of(name).filter(|task| can_be_kept(task) && same(task.revision) && keeps_address(task));
    for task in kept.map(|task| task.id.clone()).collect::<Vec<_>>() {
        state.edit_task(&task, |task| task.revision = revision);
    }
}

/// Whether a task may be kept across a revision change. A failed task is replaced instead.
fn can_be_kept(task: &Task) -> bool {
    match task.observed.phase {
        TaskPhase::Pending | TaskPhase::Preparing | TaskPhase::Running | TaskPhase::Stopping => true,
        TaskPhase::BackOff
        | TaskPhase::Exited
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
}

/// Completes a rollout once all tasks run the new revision.
pub(super) fn complete(state: &mut State, name: &WorkloadName, revision: u64) -> OpResult {
    let workload = active_rollout(state, name, revision)?;
    state.put_workload(Workload { rollout: None, ..workload });
    state.info(name, "UpToDate", format!("all tasks run revision {revision}"));
    Ok(Reply::Done)
}

/// Handles a failed task of the new revision: rolls back to the previous revision, or pauses the update.
pub(super) fn fail(state: &mut State, name: &WorkloadName, revision: u64, failure: &TaskFailure) -> OpResult {
    let mut workload = active_rollout(state, name, revision)?;
    if let Some(known) = workload.revisions.get_mut(&revision) {
        known.failure = Some(failure.clone());
    }
    let from = workload.rollout.and_then(|rollout| rollout.from);
    let back = from.filter(|_| workload.spec.update.on_failure == OnFailure::Rollback);
    let present = state.template(name, revision);
    // A restart doesn't change the template, so the previous revision would fail in the same way.
    let template = back.and_then(|from| Some((from, state.template(name, from).cloned()?)));
    let template = template.filter(|(_, template)| Some(template) != present);
    let what = format!("revision {revision} failed: {}: {}", failure.task, failure.reason);
    let Some((to, template)) = template else {
        return Ok(stop_update(state, workload, what));
    };

    let mut draft = state.clone();
    draft.warn(name, "RolledBack", format!("{what}; rolling back to revision {to}"));
    roll_back(&mut draft, &workload, (to, template), RevisionOrigin::Rollback { to });
    if let Err(refusal) = check_rollback(state, &draft, name) {
        return Ok(stop_update(state, workload, format!("{what}; can't roll back: {refusal}")));
    }

    *state = draft;
    Ok(Reply::Done)
}

fn stop_update(state: &mut State, workload: Workload, message: String) -> Reply {
    let name = workload.name.clone();
    let rollout = workload.rollout.map(|rollout| Rollout { paused: true, ..rollout });

    state.put_workload(Workload { rollout, ..workload });
    state.warn(&name, "UpdateStopped", message);
    Reply::Done
}

/// Rolls back to revision `to` at a user's request. Defaults to the latest earlier revision that didn't fail.
pub(super) fn undo(state: &mut State, name: &WorkloadName, to: Option<u64>) -> OpResult {
    let old = editable(state, name)?;
    let present = old.revisions.get(&old.revision).map(|known| known.origin);
    let to = match (to, present) {
        (Some(to), _) => to,
        (None, Some(RevisionOrigin::Rollback { to })) => {
            return Err(Refusal::AlreadyRolledBack { name: name.clone(), to });
        }
        (None, _) => {
            state.rollback_revision(&old).ok_or_else(|| Refusal::NothingToUndo { name: name.clone() })?
        }
    };
    let is_earlier = to != old.revision && old.revisions.contains_key(&to);
    let template = state.template(name, to).cloned().filter(|_| is_earlier);
    let template = template.ok_or_else(|| Refusal::NoSuchRevision { name: name.clone(), to })?;
    check_feasible(state, &template)?;
    roll_back(state, &old, (to, template), RevisionOrigin::Undo { to });
    let revision = old.revision + 1;
    state.info(name, "Undone", format!("rolled back to revision {to} as revision {revision}"));
    Ok(updated(Vec::new()))
}

/// Creates a new workload revision that equals an earlier one, including its container image digests.
fn roll_back(state: &mut State, old: &Workload, (to, pinned): (u64, Arc<Template>), origin: RevisionOrigin) {
    let revision = old.revision + 1;
    let mut template = pinned.without_pins();
    if let Some(known) = old.revisions.get(&to) {
        for container in &mut template.containers {
            container.image.clone_from(known.secondary_images.get(&container.name).unwrap_or(&known.image));
        }
    }
    // Another workload must not be able to block an automatic rollback.
    if let RevisionOrigin::Rollback { .. } = origin {
        unpublish_taken_ports(state, &old.name, &mut template);
    }
    state.keep_template(&old.name, revision, pinned);
    let spec = WorkloadSpec { template, ..old.spec.clone() };
    let etag = state.applied().to_string();
    put_revision(state, old, Workload { spec, revision, etag, ..old.clone() }, origin);
    reassign_slots_of(state, &old.name);
}

/// Pauses or resumes a rolling update.
pub(super) fn set_paused(state: &mut State, name: &WorkloadName, paused: bool) -> OpResult {
    let old = editable(state, name)?;
    let rollout = old.rollout.ok_or_else(|| Refusal::NoUpdate { name: name.clone() })?;
    if rollout.paused == paused {
        return Ok(unchanged());
    }
    let etag = state.applied().to_string();
    let since_ms = if paused { rollout.since_ms } else { state.clock_ms() };
    let rollout = Some(Rollout { since_ms, paused, ..rollout });
    state.put_workload(Workload { rollout, etag, ..old.clone() });
    let reason = if paused { "UpdatePaused" } else { "UpdateResumed" };
    state.info(name, reason, format!("revision: {}", old.revision));
    Ok(updated(Vec::new()))
}

/// Returns the workload if its rollout to `revision` is in progress and not paused.
fn active_rollout(state: &State, name: &WorkloadName, revision: u64) -> Result<Workload, Refusal> {
    let workload = state.require_workload(name)?.clone();
    let is_active = workload.revision == revision && workload.rollout.is_some_and(|rollout| !rollout.paused);
    match is_active && !workload.deleting {
        true => Ok(workload),
        false => Err(stale(format!("workload {name} is being updated to revision {revision}"))),
    }
}
