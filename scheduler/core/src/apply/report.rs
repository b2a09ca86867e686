//! Applies status reports from node agents. A task report is accepted only from the node that owns
//! the task, and for the task's current fencing epoch; all others are stale and ignored.

use dray_model::assignment::TaskReport;
use dray_model::ids::NodeName;
use dray_model::task::TaskStatus;
use dray_model::{DesiredState, Task, TaskPhase};

use super::{checkpoints, images, migration_progress, nodes, volume_replicas, volumes};
use crate::command::NodeReport;
use crate::outcome::{OpResult, Reply};
use crate::state::{State, has_stopped};

/// Applies each part of a node's report. The whole report is refused unless it comes from the
/// node's current session.
pub(super) fn apply(state: &mut State, node_report: &NodeReport) -> OpResult {
    let node = &node_report.node;
    nodes::check_session(state, node, node_report.session)?;
    for dir in node_report.discarded_volumes.iter() {
        state.volume_discarded(node, dir);
    }

    volume_replicas::apply_reports(state, node, &node_report.replicas);
    if let Some(has_pressure) = node_report.disk_pressure {
        nodes::record_disk_pressure(state, node, has_pressure);
    }

    if let Some(failures) = &node_report.failures {
        nodes::record_faults(state, node, failures);
    }
    // Only a complete list of the node's checkpoint files shows which ones it no longer has.
    if node_report.all_checkpoints {
        checkpoints::forget_unreported(state, node, &node_report.checkpoints);
    }

    for report in node_report.tasks.iter() {
        apply_task_report(state, node, report);
    }

    for report in node_report.migrations.iter() {
        migration_progress::apply_report(state, node, report);
    }

    for report in node_report.images.iter() {
        images::apply_report(state, node, report);
    }

    for report in node_report.checkpoints.iter() {
        checkpoints::apply_report(state, node, report);
    }

    Ok(Reply::Done)
}

/// Stores a task's reported status, and emits an event for the most important change. Ignores a
/// report that is stale or changes nothing.
fn apply_task_report(state: &mut State, node: &NodeName, report: &TaskReport) {
    let Some(task) = state.task(&report.task).filter(|task| is_acceptable(task, node, report))
    else {
        return;
    };

    let old = &task.observed;
    let new = reported_status(task, report);
    if *old == new {
        return;
    }

    // `task.restore` names a checkpoint to start from, and is cleared once the task runs. When a
    // user restores a running task, the task must stop first. Until it has stopped, `Running`
    // refers to its old processes, so the restore stays pending for the next epoch.
    let is_running_as_desired =
        new.phase == TaskPhase::Running && task.desired == DesiredState::Run;
    let restored_from = if is_running_as_desired { task.restore.clone() } else { None };

    // A container, such as a sidecar, can restart without a change of the task's phase.
    let has_restarted_in_place = old.phase == new.phase && old.restarts < new.restarts;
    if has_restarted_in_place && let Some((name, code)) = last_container_exit(&new) {
        let message = format!("restarting container {name} on {node}: it exited with code {code}");
        state.warn(&report.task, "ContainerRestarted", message);
    } else if old.phase != new.phase || old.restarts != new.restarts {
        record_phase_event(state, node, report);
    } else if old.unready != new.unready {
        record_readiness_event(state, node, report);
    }

    state.edit_task(&report.task, |task| {
        task.observed = new;
        if restored_from.is_some() {
            task.restore = None;
        }
    });

    volumes::mark_used_if_started(state, &report.task);
    super::written_data::note_if_started(state, &report.task);
    if let Some(name) = restored_from {
        let message = format!("from checkpoint {name}");
        state.info(&report.task, "Restored", message);
    }
}

/// Returns the name and exit code of the container that has exited last.
fn last_container_exit(status: &TaskStatus) -> Option<(&str, i32)> {
    let exits = status.containers.iter().filter_map(|one| Some((&one.name, one.last_exit?)));
    let (name, exit) = exits.max_by_key(|(_, exit)| exit.at_ms)?;
    Some((name.as_str(), exit.code))
}

/// Converts a node's report into the task's status.
fn reported_status(task: &Task, report: &TaskReport) -> TaskStatus {
    let old = &task.observed;
    TaskStatus {
        phase: report.phase,
        since_ms: if old.phase == report.phase { old.since_ms } else { report.since_ms },
        message: report.message.clone(),
        restarts: report.restarts,
        last_exit: report.last_exit,
        is_finishing: report.is_finishing,
        paused: report.paused,
        unready: report.unready && report.phase == TaskPhase::Running,
        containers: report.containers.clone(),
        last_transition_ms: old.last_transition_ms,
        transfer_phase: report.transfer_phase,
        retry_ms: report.retry_ms,
        migratability: report.migratability.clone(),
    }
}

/// Whether a node's task status report only repeats what the replicated state already records.
pub(super) fn is_redundant(state: &State, node: &NodeName, report: &TaskReport) -> bool {
    let task = state.task(&report.task).filter(|task| is_acceptable(task, node, report));
    task.is_some_and(|task| task.observed == reported_status(task, report))
}

/// Whether a task status report comes from the node that owns the task, at its current fencing
/// epoch, and has a valid phase.
fn is_acceptable(task: &Task, node: &NodeName, report: &TaskReport) -> bool {
    let is_from_owner = task.node.as_ref() == Some(node) && task.epoch == report.epoch;
    let is_valid_phase = match report.phase {
        // `Stopped` releases ownership, so accept it only if a stop was requested.
        TaskPhase::Stopped => task.desired == DesiredState::Stop,
        // A stop that is already in the log wins: the task will be rescheduled, so it must not
        // count as completed.
        TaskPhase::Exited => task.desired == DesiredState::Run,
        // Only the scheduler sets these phases.
        TaskPhase::Pending | TaskPhase::Unknown => false,
        TaskPhase::Preparing
        | TaskPhase::Running
        | TaskPhase::BackOff
        | TaskPhase::Stopping
        | TaskPhase::Failed => true,
    };

    // A task that has stopped or exited must not come back to life, because its capacity may have
    // been reassigned. The only step left is from `Exited` to `Stopped`.
    let stops_after_exit =
        (task.observed.phase, report.phase) == (TaskPhase::Exited, TaskPhase::Stopped);
    is_from_owner && is_valid_phase && (!has_stopped(task) || stops_after_exit)
}

fn record_readiness_event(state: &mut State, node: &NodeName, report: &TaskReport) {
    if report.unready {
        state.warn(&report.task, "NotReady", &report.message);
    } else {
        state.info(&report.task, "Ready", format!("on {node}"));
    }
}

fn record_phase_event(state: &mut State, node: &NodeName, report: &TaskReport) {
    // While a task is being restarted, its message still describes the previous exit.
    let message = if report.phase == TaskPhase::Preparing && report.restarts > 0 {
        format!("restarting on {node}")
    } else if report.message.is_empty() {
        format!("on {node}")
    } else {
        report.message.clone()
    };

    let reason = format!("{:?}", report.phase);
    match report.phase {
        TaskPhase::BackOff | TaskPhase::Failed => state.warn(&report.task, &reason, message),
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::Running
        | TaskPhase::Stopping
        | TaskPhase::Exited
        | TaskPhase::Stopped
        | TaskPhase::Unknown => state.info(&report.task, &reason, message),
    }
}

#[cfg(test)]
mod tests {
    use dray_model::ids::TaskId;

    use super::*;
    use crate::command::Op;
    use crate::place::{ClusterSnapshot, DrainMethod, plan_drain};
    use crate::testing::{cluster, node_info, place_task, run, workload_spec};

    /// Returns a cluster whose only task has finished, except that its sidecars are stopping.
    fn with_finishing_task() -> (State, TaskId, NodeName) {
        let mut state = cluster(2);
        let (id, node) = place_task(&mut state, "web-0", workload_spec());

        let epoch = state.task(&id).unwrap().epoch;
        let stopping = TaskReport::new(id.clone(), epoch, TaskPhase::Stopping, 1);
        let tasks = vec![TaskReport { is_finishing: true, ..stopping }];
        let empty = NodeReport::empty(node.clone(), state.session(&node).unwrap());
        run(&mut state, Op::Report(NodeReport { tasks, ..empty })).unwrap();

        (state, id, node)
    }

    #[test]
    fn finishing_task_does_not_run_again_after_its_node_fails() {
        let (state, id, node) = with_finishing_task();
        let mut info = Box::new(node_info(1, 1024));
        info.boot_id = "boot-2".into();
        let reboot = Op::RegisterNode { name: node.clone(), info };
        let loss = Op::MarkNodeLost { node: node.clone(), session: state.session(&node).unwrap() };

        for failure in [reboot, loss] {
            let mut state = state.clone();
            run(&mut state, failure).unwrap();
            assert!(state.is_done(state.task(&id).unwrap()));
        }
    }

    #[test]
    fn drain_waits_for_a_finishing_task_and_nothing_stops_it() {
        let (mut state, id, node) = with_finishing_task();

        let plan = plan_drain(ClusterSnapshot::new(&state), &node);
        assert!(plan.blocked.is_empty() && plan.leaving.contains(&id));
        assert_eq!(plan.fallbacks[&id].0, DrainMethod::Finish);

        assert!(run(&mut state, Op::StopTask { task: id }).is_err());
    }
}
