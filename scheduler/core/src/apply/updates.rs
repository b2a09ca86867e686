//! Rolling updates: completing, failing, pausing and rolling back revisions.

use std::sync::Arc;

use dray_model::Workload;
use dray_model::ids::WorkloadName;
use dray_model::spec::{Template, WorkloadSpec};
use dray_model::update::{OnFailure, RevisionOrigin, Rollout, TaskFailure, UpdateOrder};

use super::admission::check_rollback;
use super::daemons::reassign_slots_of;
use super::network::unpublish_taken_ports;
use super::revisions::put_revision;
use super::stale_assumption;
use super::workloads::{check_feasible, require_editable, unchanged, updated};
use super::written_data::may_have_written;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;

/// Completes a rollout once all tasks run the new revision.
pub(super) fn complete(state: &mut State, name: &WorkloadName, revision: u64) -> OpResult {
    let workload = require_updating_workload(state, name, revision)?;
    state.put_workload(Workload { rollout: None, ..workload });
    state.info(name, "UpToDate", format!("all tasks run revision {revision}"));
    Ok(Reply::Done)
}

/// Handles a failed task of the new revision: rolls back to the previous revision, or pauses the
/// update.
pub(super) fn fail(
    state: &mut State,
    name: &WorkloadName,
    revision: u64,
    failure: &TaskFailure,
) -> OpResult {
    let mut workload = require_updating_workload(state, name, revision)?;
    if let Some(record) = workload.revisions.get_mut(&revision) {
        record.failure = Some(failure.clone());
    }
    let failure_message =
        format!("revision {revision} failed: {}: {}", failure.task, failure.reason);
    let Some((to, template)) = rollback_target(state, &workload, revision) else {
        return Ok(pause_failed_update(state, workload, failure_message));
    };

    if workload.spec.update.on_failure == OnFailure::Rollback && may_have_written(state, &workload)
    {
        let message = format!(
            "{failure_message}; not rolling back, because it may have changed data that revision \
             {to} would then use"
        );
        return Ok(pause_failed_update(state, workload, message));
    }

    // The namespace's policy or quota may forbid the rollback, so try it on a copy of the state.
    let mut draft = state.clone();
    draft.warn(name, "RolledBack", format!("{failure_message}; rolling back to revision {to}"));
    roll_back(&mut draft, &workload, to, template, RevisionOrigin::Rollback { to });
    if let Err(refusal) = check_rollback(state, &draft, name) {
        let message = format!("{failure_message}; can't roll back: {refusal}");
        return Ok(pause_failed_update(state, workload, message));
    }

    *state = draft;
    Ok(Reply::Done)
}

/// Returns the revision to which a failed update of `revision` rolls back, with its template.
fn rollback_target(
    state: &State,
    workload: &Workload,
    revision: u64,
) -> Option<(u64, Arc<Template>)> {
    if workload.spec.update.on_failure == OnFailure::Pause {
        return None;
    }

    let from = workload.rollout?.from?;
    let template = state.template(&workload.name, from)?;
    // A restart doesn't change the template, so the previous revision would fail in the same way.
    if Some(template) == state.template(&workload.name, revision) {
        return None;
    }

    Some((from, template.clone()))
}

fn pause_failed_update(state: &mut State, workload: Workload, message: String) -> Reply {
    let name = workload.name.clone();
    let rollout = workload.rollout.map(|rollout| Rollout { paused: true, ..rollout });

    state.put_workload(Workload { rollout, ..workload });
    state.warn(&name, "UpdateStopped", message);
    Reply::Done
}

/// Rolls back to revision `to` at a user's request. Defaults to the latest earlier revision that
/// didn't fail.
pub(super) fn undo(state: &mut State, name: &WorkloadName, to: Option<u64>) -> OpResult {
    let old = require_editable(state, name)?;
    let current_origin = old.revisions.get(&old.revision).map(|known| known.origin);
    let to = match (to, current_origin) {
        (Some(to), _) => to,
        // The current revision is itself the automatic rollback of a failed update, so the undo has
        // already happened. To go back further, the user must name a revision.
        (None, Some(RevisionOrigin::Rollback { to })) => {
            return Err(Refusal::AlreadyRolledBack { name: name.clone(), to });
        }
        (None, _) => state
            .rollback_revision(&old)
            .ok_or_else(|| Refusal::NothingToUndo { name: name.clone() })?,
    };

    let is_earlier = to != old.revision && old.revisions.contains_key(&to);
    let template = match state.template(name, to) {
        Some(template) if is_earlier => template.clone(),
        _ => return Err(Refusal::NoSuchRevision { name: name.clone(), to }),
    };
    check_feasible(state, &template)?;
    roll_back(state, &old, to, template, RevisionOrigin::Undo { to });

    let revision = old.revision + 1;
    state.info(name, "Undone", format!("rolled back to revision {to} as revision {revision}"));
    Ok(updated(Vec::new()))
}

/// Creates a new workload revision that equals the earlier revision `to`, whose template is
/// `pinned` to image digests and secret values.
fn roll_back(
    state: &mut State,
    old: &Workload,
    to: u64,
    pinned: Arc<Template>,
    origin: RevisionOrigin,
) {
    let revision = old.revision + 1;
    // The new revision keeps the pins. The spec shows what the user wrote, so it gets the image
    // names from the revision's record instead.
    let mut template = pinned.without_pins();
    if let Some(record) = old.revisions.get(&to) {
        for container in &mut template.containers {
            let image = record.secondary_images.get(&container.name).unwrap_or(&record.image);
            container.image.clone_from(image);
        }
    }

    // Another workload may have published one of the earlier revision's ports since. That must not
    // block an automatic rollback.
    let is_automatic = matches!(origin, RevisionOrigin::Rollback { .. });
    if is_automatic {
        unpublish_taken_ports(state, &old.name, &mut template);
    }

    state.put_template(&old.name, revision, pinned);
    let mut spec = WorkloadSpec { template: template.clone(), ..old.spec.clone() };
    // The policies aren't rolled back, but a surge task would serve from empty volumes.
    if template.has_declared_volumes() && spec.update.order == UpdateOrder::StartFirst {
        spec.update.order = UpdateOrder::StopFirst;
        spec.max_unavailable = spec.max_unavailable.map(|count| count.max(1));
    }

    let etag = state.applied().to_string();
    put_revision(state, old, Workload { spec, revision, etag, ..old.clone() }, origin);

    // The revision's template must lose those ports too, because a task with a published port
    // admits all nodes despite `allowFrom`. This comes after `put_revision`, which keeps only the
    // tasks whose template is the same.
    if is_automatic {
        state.update_template_in_place(&old.name, revision, &template);
    }

    reassign_slots_of(state, &old.name);
}

/// Pauses or resumes a rolling update.
pub(super) fn set_paused(state: &mut State, name: &WorkloadName, paused: bool) -> OpResult {
    let old = require_editable(state, name)?;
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
fn require_updating_workload(
    state: &State,
    name: &WorkloadName,
    revision: u64,
) -> Result<Workload, Refusal> {
    let workload = state.require_workload(name)?.clone();
    let is_active =
        workload.revision == revision && workload.rollout.is_some_and(|rollout| !rollout.paused);
    if is_active && !workload.deleting {
        Ok(workload)
    } else {
        Err(stale_assumption(format!("workload {name} is being updated to revision {revision}")))
    }
}
