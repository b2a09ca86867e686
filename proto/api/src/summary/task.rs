//! The summary of a task.

use dray_proto::v1::{StatusLevel, StatusSummary, Task, TaskPhase, TransferPhase};

use super::{new, qualify};

/// Sums up a task: its phase, how it has exited, and what is under way, such as
/// `Running,migrating(m-3)`. `pulling` comes last, so that a client can append the progress.
pub fn of(task: &Task) -> StatusSummary {
    let mut summary = of_phase(task);
    if let Some(init) = task.containers.iter().find(|one| one.init && one.running) {
        qualify(&mut summary, &format!("init({})", init.name), StatusLevel::Progressing);
    }
    if !task.migration.is_empty() {
        qualify(&mut summary, &format!("migrating({})", task.migration), StatusLevel::Progressing);
    }

    if !task.suspended_by.is_empty() {
        qualify(&mut summary, &format!("suspended({})", task.suspended_by), StatusLevel::Idle);
    } else if !task.restoring_from.is_empty() {
        let word = format!("restoring({})", task.restoring_from);
        qualify(&mut summary, &word, StatusLevel::Progressing);
    }

    summary.status += &exit_suffix(task);
    if task.pulling.is_some() {
        qualify(&mut summary, "pulling", StatusLevel::Progressing);
    }

    summary
}

fn of_phase(task: &Task) -> StatusSummary {
    let has_failed = task.last_exit.is_some_and(|exit| exit.code != 0);
    match task.phase() {
        TaskPhase::Pending => new("Pending", StatusLevel::Warning),
        TaskPhase::Preparing | TaskPhase::Running if task.node_silent => {
            new("Unknown", StatusLevel::Warning)
        }
        TaskPhase::Preparing => new("Preparing", StatusLevel::Progressing),
        TaskPhase::Running => of_running(task),
        TaskPhase::BackOff => new("BackOff", StatusLevel::Critical),
        TaskPhase::Stopping => new("Stopping", StatusLevel::Progressing),
        TaskPhase::Exited if has_failed => new("Exited", StatusLevel::Critical),
        TaskPhase::Exited => new("Exited", StatusLevel::Idle),
        TaskPhase::Failed => new("Failed", StatusLevel::Critical),
        TaskPhase::Stopped if task.preempted_by.is_empty() => new("Stopped", StatusLevel::Idle),
        TaskPhase::Stopped => new("Preempted", StatusLevel::Warning),
        TaskPhase::Unknown | TaskPhase::Unspecified => new("Unknown", StatusLevel::Critical),
    }
}

/// Names whatever keeps a running task from serving.
fn of_running(task: &Task) -> StatusSummary {
    if task.transfer_phase() == TransferPhase::Frozen {
        return new("Frozen", StatusLevel::Progressing);
    }

    match (task.pause_requested, task.paused) {
        (true, true) => new("Paused", StatusLevel::Idle),
        (true, false) => new("Pausing", StatusLevel::Progressing),
        (false, true) => new("Paused,unpausing", StatusLevel::Progressing),
        (false, false) if task.ready => new("Running", StatusLevel::Ok),
        (false, false) => new("Running,unready", StatusLevel::Warning),
    }
}

/// Formats how a task that has stopped has exited, such as `(1)`. Empty for any other task.
fn exit_suffix(task: &Task) -> String {
    let has_stopped = matches!(
        task.phase(),
        TaskPhase::Exited | TaskPhase::BackOff | TaskPhase::Failed | TaskPhase::Stopped
    );
    match &task.last_exit {
        Some(exit) if has_stopped && exit.oom_killed => "(out of memory)".into(),
        // A bare number could be mistaken for a retry count.
        Some(exit) if task.phase() == TaskPhase::BackOff => format!("(exit={})", exit.code),
        Some(exit) if has_stopped => format!("({})", exit.code),
        Some(_) | None => String::new(),
    }
}
