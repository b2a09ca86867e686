//! The conditions of a task.

use dray_model::task::Migratability;
use dray_model::{Condition, DesiredState, Task, TaskPhase};

use super::READY;
use crate::place::check_allowed;
use crate::state::State;

const EXITED: &str = "Exited";
const MIGRATABLE: &str = "Migratable";

/// Returns a task's conditions: `Ready`, `Exited` and `Migratable`. The messages don't say why a
/// pending task has no node; see [`crate::place::waiting`].
pub fn of_task(state: &State, task: &Task) -> Vec<Condition> {
    vec![ready(state, task), exited(task), migratable(state, task)]
}

fn migratable(state: &State, task: &Task) -> Condition {
    if task.observed.phase != TaskPhase::Running {
        return Condition::unmet(MIGRATABLE, status(task), "");
    }

    match (check_allowed(state, task), &task.observed.migratability) {
        (Err(refusal), _) => Condition::unmet(MIGRATABLE, "NotAllowed", refusal.to_string()),
        (Ok(()), Migratability::Unknown) => Condition::unmet(MIGRATABLE, "Checking", ""),
        (Ok(()), Migratability::Migratable) => Condition::met(MIGRATABLE, "NoBlockers", ""),
        (Ok(()), Migratability::Blocked(blocker)) => {
            Condition::unmet(MIGRATABLE, "Blocked", blocker)
        }
    }
}

/// Whether a task is ready, and isn't about to be stopped or replaced by a restored one.
pub(super) fn is_ready(state: &State, task: &Task) -> bool {
    state.is_task_ready(task)
        && task.desired == DesiredState::Run
        && task.restore.is_none()
        && task.suspended.is_none()
}

/// Returns the failed `Ready` condition of a task that a checkpoint has stopped.
pub(super) fn suspension(task: &Task) -> Option<Condition> {
    let name = task.suspended.as_ref()?;
    let message = format!(
        "was stopped by checkpoint/{name}; to resume it, run `clusterctl checkpoint restore \
         {name:#}`"
    );
    Some(Condition::failed(READY, "Suspended", message))
}

/// Returns the failed `Ready` condition of a task that has exited permanently.
pub(super) fn final_exit(task: &Task) -> Option<Condition> {
    let code = task.observed.last_exit.map_or(0, |exit| exit.code);
    let is_final = task.restore.is_none() && task.desired == DesiredState::Run;
    (task.observed.phase == TaskPhase::Exited && is_final).then(|| {
        Condition::failed(
            READY,
            "Exited",
            format!("exited with code {code} and will not be restarted"),
        )
    })
}

/// Returns a task's status as one CamelCase word.
pub(super) fn status(task: &Task) -> &'static str {
    match task.observed.phase {
        TaskPhase::Pending => "Pending",
        TaskPhase::Preparing => "Preparing",
        TaskPhase::Running if task.observed.paused => "Paused",
        TaskPhase::Running if task.observed.unready => "Unready",
        TaskPhase::Running => "Running",
        TaskPhase::BackOff => "BackOff",
        TaskPhase::Stopping => "Stopping",
        TaskPhase::Exited => "Exited",
        TaskPhase::Failed => "Failed",
        TaskPhase::Stopped if task.preempted_by.is_some() => "Preempted",
        TaskPhase::Stopped => "Stopped",
        TaskPhase::Unknown => "Unknown",
    }
}

/// Returns the condition `Ready`. It is failed, rather than just unmet, if the task won't become
/// ready by itself: a checkpoint has stopped it, or it has exited permanently.
fn ready(state: &State, task: &Task) -> Condition {
    if is_ready(state, task) {
        return Condition::met(READY, status(task), "");
    }

    // If the node is unreachable, the task's last report may still say that it is ready. That
    // status would explain nothing, so give the node as the reason.
    if state.node_of(task).is_some_and(|node| !node.is_reachable()) && task.observed.is_ready() {
        return Condition::unmet(
            READY,
            "NodeUnreachable",
            crate::place::waiting::reason(state, task),
        );
    }

    if let Some(failed) = suspension(task).or_else(|| final_exit(task)) {
        return failed;
    }

    let reason = if task.restore.is_some() {
        "Restoring"
    } else if task.desired == DesiredState::Stop && task.observed.phase != TaskPhase::Stopped {
        "Stopping"
    } else {
        status(task)
    };
    Condition::unmet(READY, reason, &task.observed.message)
}

fn exited(task: &Task) -> Condition {
    if !matches!(task.observed.phase, TaskPhase::Exited | TaskPhase::BackOff | TaskPhase::Stopped) {
        return Condition::unmet(EXITED, status(task), "");
    }
    let message = task.observed.last_exit.map(|exit| format!("exited with code {}", exit.code));
    Condition::met(EXITED, status(task), message.unwrap_or_default())
}
