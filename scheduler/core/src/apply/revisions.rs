//! Adds a revision to a workload's history and starts its rollout.

mod secret_keys;

use dray_model::ids::WorkloadName;
use dray_model::update::{REVISIONS_KEPT, Revision, RevisionOrigin, Rollout, UpdateOrder};
use dray_model::{Task, TaskPhase, Workload};

use super::written_data::may_have_written;
use crate::state::State;

/// Stores a new revision of a workload, after a template change or a restart, and starts its
/// rollout.
pub(super) fn put_revision(
    state: &mut State,
    old: &Workload,
    new: Workload,
    origin: RevisionOrigin,
) {
    // A workload that wants no tasks has nothing to roll out.
    let rollout = if new.wanted() > 0 { new_rollout(state, old, &new, origin) } else { None };
    let mut new = Workload { rollout, ..new };

    // The history starts with the first update, so the original revision isn't in it yet.
    if new.revisions.is_empty() {
        let original = revision_of(old, RevisionOrigin::Apply, old.created_ms);
        add_to_history(&mut new, old.revision, original);
    }

    let name = new.name.clone();
    let revision = new.revision;
    let record = revision_of(&new, origin, state.clock_ms());
    add_to_history(&mut new, revision, record);
    state.put_workload(new);
    if matches!(origin, RevisionOrigin::Rollback { .. } | RevisionOrigin::Undo { .. }) {
        secret_keys::restore(state, &name, revision);
    }

    // Tasks that already run the new revision's template are kept, and move to that revision. A
    // restart skips this, because its purpose is to replace tasks whose template is unchanged.
    if origin != RevisionOrigin::Restart {
        adopt_matching_tasks(state, &name, revision);
    }
}

/// The rolling update state for a new revision, or `None` if there is nothing to disrupt: no
/// update is under way, and no task has been ready. A rollback always gets one.
fn new_rollout(
    state: &State,
    old: &Workload,
    new: &Workload,
    origin: RevisionOrigin,
) -> Option<Rollout> {
    let is_rollback = matches!(origin, RevisionOrigin::Rollback { .. });
    if !is_rollback && old.rollout.is_none() && !has_been_ready(state, old) {
        return None;
    }

    // `StartFirst` runs extra tasks, so that each new one starts before an old one stops.
    let policy = new.spec.update;
    let surge = if policy.order == UpdateOrder::StartFirst {
        policy.parallelism.min(new.spec.replicas)
    } else {
        0
    };

    let from = rollback_target(old, origin);
    // The revision to go back to stays the same, and so does what has been written since.
    let has_written = from.is_some()
        && old.rollout.is_some_and(|unfinished| unfinished.from == from)
        && may_have_written(state, old);

    Some(Rollout { from, since_ms: state.clock_ms(), paused: false, surge, has_written })
}

/// Returns the revision to go back to if the one after `old` fails: the last one that worked.
fn rollback_target(old: &Workload, origin: RevisionOrigin) -> Option<u64> {
    let has_failed = old.revisions.get(&old.revision).is_some_and(|known| known.failure.is_some());
    let last_working = match old.rollout {
        None => Some(old.revision),
        // The old revision was still being rolled out, so the target of that rollout stays. If it
        // had none, the old revision becomes the target, unless it has failed.
        Some(unfinished) if has_failed => unfinished.from,
        Some(unfinished) => unfinished.from.or(Some(old.revision)),
    };

    match origin {
        // A rollback is never rolled back itself.
        RevisionOrigin::Rollback { .. } => None,
        // If an undo to that revision fails, rolling back to the same one wouldn't help.
        RevisionOrigin::Undo { to } if last_working == Some(to) => None,
        RevisionOrigin::Apply | RevisionOrigin::Restart | RevisionOrigin::Undo { .. } => {
            last_working
        }
    }
}

/// Whether a task of the workload's current revision has been ready.
fn has_been_ready(state: &State, workload: &Workload) -> bool {
    state
        .tasks_of(&workload.name)
        .any(|task| task.revision == workload.revision && task.observed.has_been_ready())
}

fn revision_of(workload: &Workload, origin: RevisionOrigin, created_ms: u64) -> Revision {
    let image = workload.spec.template.container().image.clone();
    let sidecars = workload.spec.template.secondary_containers();
    let secondary_images =
        sidecars.map(|other| (other.name.clone(), other.image.clone())).collect();
    Revision { created_ms, origin, image, secondary_images, failure: None }
}

/// Adds a revision to the workload's history and prunes the oldest ones, except the revision that a
/// failed update would roll back to.
fn add_to_history(workload: &mut Workload, number: u64, revision: Revision) {
    let from = workload.rollout.and_then(|rollout| rollout.from);
    workload.revisions.insert(number, revision);
    while workload.revisions.len() > REVISIONS_KEPT {
        let oldest = workload.revisions.keys().copied().find(|known| Some(*known) != from);
        oldest.and_then(|oldest| workload.revisions.remove(&oldest));
    }
}

/// Moves tasks whose template equals the new revision's to that revision instead of replacing them.
/// A rollback thus keeps the tasks that the failed update didn't reach.
fn adopt_matching_tasks(state: &mut State, name: &WorkloadName, revision: u64) {
    let Some(template) = state.template(name, revision) else { return };
    let Some(workload) = state.workload(name) else { return };

    let mut kept = Vec::new();
    for task in state.tasks_of(name) {
        if task.revision != revision
            && can_be_kept(task)
            && state.template(name, task.revision) == Some(template)
            && crate::floating_ips::choose(state, &task.id, &workload.spec) == Ok(task.floating_ip)
        {
            kept.push(task.id.clone());
        }
    }

    for task in kept {
        state.edit_task(&task, |task| task.revision = revision);
    }
}

/// Whether a task may be kept across a revision change. A failed task is replaced instead.
fn can_be_kept(task: &Task) -> bool {
    match task.observed.phase {
        TaskPhase::Pending | TaskPhase::Preparing | TaskPhase::Running | TaskPhase::Stopping => {
            true
        }
        TaskPhase::BackOff
        | TaskPhase::Exited
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
}
