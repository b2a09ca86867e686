//! Adds a revision to a workload's history and starts its rollout.

use dray_model::ids::WorkloadName;
use dray_model::update::{REVISIONS_KEPT, Revision, RevisionOrigin, Rollout, UpdateOrder};
use dray_model::{Task, TaskPhase, Workload};

use crate::state::State;

/// Stores a new revision of a workload, after a template change or a restart, and starts its
/// rollout.
pub(super) fn put_revision(
    state: &mut State,
    old: &Workload,
    new: Workload,
    origin: RevisionOrigin,
) {
    let policy = new.spec.update;
    let surge = if policy.order == UpdateOrder::StartFirst {
        policy.parallelism.min(new.spec.replicas)
    } else {
        0
    };

    // A workload that wants no tasks has nothing to roll out.
    let rollout = rollout(state, old, origin).filter(|_| new.wanted() > 0);
    let rollout = rollout.map(|rollout| Rollout { surge, ..rollout });
    let mut new = Workload { rollout, ..new };
    // The history starts with the first update, so the original revision isn't in it yet.
    if new.revisions.is_empty() {
        add_to_history(
            &mut new,
            old.revision,
            revision_of(old, RevisionOrigin::Apply, old.created_ms),
        );
    }

    let name = new.name.clone();
    let revision = new.revision;
    let record = revision_of(&new, origin, state.clock_ms());
    add_to_history(&mut new, revision, record);
    state.put_workload(new);
    // A restart has the same template, but is meant to replace the tasks.
    if origin != RevisionOrigin::Restart {
        adopt_matching_tasks(state, &name, revision);
    }
}

/// The rolling update state for a new revision, or `None` if no task has been ready, so there is
/// nothing to disrupt. The rollback target is the last revision that worked; a rollback has no
/// rollback target itself.
fn rollout(state: &State, old: &Workload, origin: RevisionOrigin) -> Option<Rollout> {
    let mut rollback_target = if matches!(origin, RevisionOrigin::Rollback { .. }) {
        None
    } else if let Some(unfinished) = old.rollout {
        // The old revision was still being rolled out, so the target of that rollout stays. If it
        // had none, the old revision becomes the target, unless it has failed.
        let has_failed =
            old.revisions.get(&old.revision).is_some_and(|known| known.failure.is_some());
        if has_failed { unfinished.from } else { unfinished.from.or(Some(old.revision)) }
    } else if has_been_ready(state, old) {
        Some(old.revision)
    } else {
        return None;
    };

    // If an undo to the rollback target fails, rolling back to that same revision wouldn't help.
    if let RevisionOrigin::Undo { to } = origin
        && rollback_target == Some(to)
    {
        rollback_target = None;
    }

    Some(Rollout { from: rollback_target, since_ms: state.clock_ms(), paused: false, surge: 0 })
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
