//! Decides whether the release of a rolling update may have changed data, which the previous
//! release may then not understand.

use dray_model::ids::TaskId;
use dray_model::spec::Template;
use dray_model::update::Rollout;
use dray_model::{Task, TaskPhase, Workload};

use crate::state::State;
use crate::version::ClusterVersion;

/// Records in the rollout that a task of its release has run with writable data. The task's own
/// status forgets that when the task is placed again.
pub(super) fn note_if_started(state: &mut State, id: &TaskId) {
    let Some(workload) = state.workload(&id.workload) else { return };
    let Some(rollout) = workload.rollout.filter(|rollout| !rollout.has_written) else { return };

    if state.task(id).is_some_and(|task| has_started(task) && can_write(state, workload, task)) {
        let rollout = Some(Rollout { has_written: true, ..rollout });
        state.put_workload(Workload { rollout, ..workload.clone() });
    }
}

/// Whether a release since the last one that worked may have written to a declared volume or a host
/// path.
pub(super) fn may_have_written(state: &State, workload: &Workload) -> bool {
    // Init containers and sidecars run before a task does, unseen by its phase.
    let has_run = |task: &Task| {
        let has_several = state.template_of(task).is_some_and(|own| own.containers.len() > 1);
        has_started(task) || (has_several && task.node.is_some())
    };

    workload.rollout.is_some_and(|rollout| rollout.has_written)
        || state
            .tasks_of(&workload.name)
            .any(|task| can_write(state, workload, task) && has_run(task))
}

fn has_started(task: &Task) -> bool {
    let is_running = task.observed.phase == TaskPhase::Running;
    is_running
        || task.observed.last_exit.is_some()
        || matches!(task.observed.phase, TaskPhase::BackOff | TaskPhase::Exited)
}

/// Whether a task belongs to the release that is being rolled out, and has data that it can write.
fn can_write(state: &State, workload: &Workload, task: &Task) -> bool {
    state.cluster_version() >= ClusterVersion::V2
        && task.revision == workload.revision
        && state.template_of(task).is_some_and(|template| has_writable_data(template))
}

fn has_writable_data(template: &Template) -> bool {
    let mut mounts = template.containers.iter().flat_map(|one| one.declared_volumes());
    mounts.any(|mount| !mount.read_only) || template.writable_host_paths().next().is_some()
}
