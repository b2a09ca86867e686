//! Restarts one task at a user's request.
//!
//! The task is stopped as for a rolling update, and the planner places it again once its node has
//! confirmed the stop. So it never runs twice, keeps its volumes, and loses a pause. Like a user's
//! migration, a restart ignores the disruption budget.

use dray_model::ids::{NodeName, TaskId};
use dray_model::spec::RestartMode;
use dray_model::{DesiredState, Task, TaskPhase};

use super::tasks;
use crate::outcome::{OpResult, Reply};
use crate::place::waiting::reason;
use crate::refusal::{Refusal, RestartBlocker};
use crate::state::State;
use crate::version::ClusterVersion;

pub(super) fn apply(state: &mut State, id: &TaskId) -> OpResult {
    let task = state.require_task(id)?;
    if let Some(problem) = find_blocker(state, task) {
        return Err(Refusal::CannotRestart { task: id.clone(), problem });
    }

    // A wanted task that is being stopped will start again anyway.
    if task.desired == DesiredState::Stop {
        return Ok(Reply::Done);
    }
    if task.node.is_none() {
        return Err(Refusal::NotPlaced { task: id.clone(), why: reason(state, task) });
    }

    state.info(id, "Restarting", "requested by a user");
    tasks::stop(state, id)
}

/// Starts again the services on a rebooted node that its agent wouldn't restart. A restart policy
/// is about the container's own exits, and these ended with their machine.
pub(super) fn restart_services_after_reboot(state: &mut State, node: &NodeName) {
    if state.cluster_version() < ClusterVersion::V2 {
        return;
    }

    let tasks = state.tasks_on(node).filter(|task| is_service_without_restarts(state, task));
    let interrupted = tasks.filter(|task| {
        matches!(task.observed.phase, TaskPhase::Running | TaskPhase::Unknown)
            && task.desired == DesiredState::Run
            && find_blocker(state, task).is_none()
    });

    for id in interrupted.map(|task| task.id.clone()).collect::<Vec<_>>() {
        if tasks::stop(state, &id).is_ok() {
            state.edit_task(&id, |task| task.rebooted = true);
        }
    }
}

fn is_service_without_restarts(state: &State, task: &Task) -> bool {
    state.workload(&task.id.workload).is_some_and(|workload| !workload.spec.kind.is_job())
        && state.template_of(task).is_some_and(|own| own.restart.mode == RestartMode::Never)
}

/// Returns why a stopped task wouldn't start again, or would start as something else.
fn find_blocker(state: &State, task: &Task) -> Option<RestartBlocker> {
    let Some(workload) = state.workload(&task.id.workload) else {
        return Some(RestartBlocker::Unwanted);
    };

    if workload.is_finished() || (workload.spec.kind.is_job() && state.is_done_or_finishing(task)) {
        return Some(RestartBlocker::Finished { workload: workload.name.clone() });
    }
    if !workload.wants(task.id.slot) {
        return Some(RestartBlocker::Unwanted);
    }

    if let Some(checkpoint) = &task.suspended {
        return Some(RestartBlocker::Suspended { checkpoint: checkpoint.clone() });
    }
    if let Some(checkpoint) = &task.restore {
        return Some(RestartBlocker::Restoring { checkpoint: checkpoint.clone() });
    }
    if let Some(node) = task.node.as_ref().filter(|node| !state.is_ready(node)) {
        if state.node(node).is_some_and(|node| node.off) {
            return Some(RestartBlocker::NodeOff { node: node.clone() });
        }
        return Some(RestartBlocker::NodeLost { node: node.clone() });
    }

    // A task always starts at the workload's current revision. The rollout may have been paused
    // because that revision is broken, so a restart must not update the task to it.
    let is_paused = workload.rollout.is_some_and(|rollout| rollout.paused);
    if is_paused && task.revision != workload.revision {
        return Some(RestartBlocker::RolloutPaused { revision: workload.revision });
    }

    None
}
