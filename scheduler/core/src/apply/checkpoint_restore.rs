//! Restores checkpoints, into their original task or as a new workload.

use std::sync::Arc;

use dray_model::checkpoint::CheckpointSubject;
use dray_model::ids::{CheckpointName, NodeName, TaskId, WorkloadName};
use dray_model::job::JobPolicy;
use dray_model::spec::{Template, WorkloadKind, WorkloadSpec};
use dray_model::{DesiredState, image};

use super::namespaces::check_within;
use super::{network, tasks, workloads};
use crate::checkpoints::{after_reboot, restorable};
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Restores a checkpoint, either into its original task or as a new workload.
pub(super) fn restore(
    state: &mut State,
    name: &CheckpointName,
    as_workload: Option<&WorkloadName>,
    allow_file_renumbering: bool,
) -> OpResult {
    let checkpoint = restorable(state, name)?;
    let mut subject = checkpoint.subject.clone();
    let Some(workload) = as_workload else { return restore_in_place(state, name, &subject) };

    // The files of the new workload get other device numbers than the original's. Either the
    // request or the checkpoint's own spec may allow that renumbering.
    subject.spec.migration.allow_file_renumbering |= allow_file_renumbering;
    if checkpoint.stats.had_locks && !subject.spec.migration.allow_file_renumbering {
        let problem = "the task had file locks or open databases, and a copy's files get other \
                       device numbers, which can corrupt the copy's data; accept that with \
                       --allow-file-renumbering";
        return Err(Refusal::invalid("as_workload", problem));
    }

    restore_as_new_workload(state, name, subject, workload)
}

/// Stops the original task if it is running, and marks it to be restored from the checkpoint at its
/// next placement.
fn restore_in_place(
    state: &mut State,
    name: &CheckpointName,
    subject: &CheckpointSubject,
) -> OpResult {
    check_original_task(state, name, subject)?;
    let id = &subject.task;
    let task = state.require_task(id)?;
    // A task is vacant if no node has the right to run it. It can then be placed without a stop.
    if task.desired == DesiredState::Run && !state.is_vacant(task) {
        tasks::stop(state, id)?;
    }

    state.edit_task(id, |task| {
        task.restore = Some(name.clone());
        // A restore ends a suspension, and with it the status message about it.
        if task.suspended.is_some() {
            task.suspended = None;
            task.observed.message.clear();
        }
    });
    state.info(id, "Restoring", format!("from checkpoint {name}"));

    Ok(Reply::Task { task: id.clone() })
}

/// After a node reboot, restores the node's tasks from the checkpoints that would be used if the
/// node were lost.
pub(super) fn restore_checkpoints_after_reboot(state: &mut State, node: &NodeName) {
    let chosen = state.tasks_on(node).filter_map(|task| after_reboot(state, task));
    let names: Vec<CheckpointName> = chosen.map(|checkpoint| checkpoint.name.clone()).collect();
    for name in names {
        // The restore is refused for a task that the workload no longer needs.
        if let Ok(Reply::Task { task }) = restore(state, &name, None, false) {
            state.edit_task(&task, |task| task.rebooted = true);
        }
    }
}

/// Checks that the checkpoint's task still exists and that its template is still compatible.
fn check_original_task(
    state: &State,
    name: &CheckpointName,
    subject: &CheckpointSubject,
) -> Result<(), Refusal> {
    let id = &subject.task;
    let refusal =
        |why: String| Refusal::CannotRestoreInPlace { name: name.clone(), task: id.clone(), why };
    let workload = &id.workload;

    let Some(found) = state.workload(workload) else {
        return Err(refusal(format!("workload {workload} no longer exists")));
    };
    if found.deleting {
        return Err(refusal(format!("workload {workload} is being deleted")));
    }
    if !found.wants(id.slot) || state.task(id).is_none() {
        return Err(refusal(format!("workload {workload} has no such task; scale it up")));
    }

    let current = state.template(workload, found.revision);
    if current.is_some_and(|current| subject.spec.template.can_update_in_place(current)) {
        return Ok(());
    }

    Err(refusal(describe_template_change(subject, current)))
}

/// Tells the user why a workload's `current` template doesn't fit a checkpoint.
fn describe_template_change(
    subject: &CheckpointSubject,
    current: Option<&Arc<Template>>,
) -> String {
    let workload = &subject.task.workload;
    let checkpoint_image = &subject.spec.template.container().image;
    let image_name = image::name(checkpoint_image);

    match current.map(|current| &current.container().image) {
        // A new digest under the same image name isn't visible in the manifest, so say that
        // explicitly.
        Some(now) if now != checkpoint_image && image::name(now) == image_name => {
            format!("image {image_name} of workload {workload} has a different digest now")
        }
        _ => format!(
            "the template of workload {workload} has changed; apply the manifest that the \
             checkpoint was taken with"
        ),
    }
}

/// Creates a workload with a single task that is restored from the checkpoint.
fn restore_as_new_workload(
    state: &mut State,
    name: &CheckpointName,
    subject: CheckpointSubject,
    workload: &WorkloadName,
) -> OpResult {
    check_within("as_workload", workload.as_str(), name.namespace())?;
    if state.workload(workload).is_some() {
        return Err(Refusal::WorkloadExists { name: workload.clone() });
    }

    let mut spec = workloads::with_default_limits(state, workload, single_task_spec(subject.spec));
    network::unpublish_taken_ports(state, workload, &mut spec.template);
    workloads::check_new(state, workload, &subject.labels, &spec)?;

    // This is the last step that can fail, so it comes before the other writes.
    let ip = tasks::allocate_ip(state)?;
    workloads::put_new(state, workload, &subject.labels, &spec);
    // The only task is in slot 0, at a new workload's first revision, 1.
    let id = TaskId { workload: workload.clone(), slot: 0 };
    tasks::put_new(state, id.clone(), 1, ip, Some(name.clone()));

    let message = format!("from checkpoint {name} of {}", subject.task);
    state.info(&id, "Restoring", message);
    Ok(Reply::Task { task: id })
}

/// Converts a checkpoint's workload spec into one with a single task.
fn single_task_spec(spec: WorkloadSpec) -> WorkloadSpec {
    let kind = match spec.kind {
        WorkloadKind::Service | WorkloadKind::Daemon => WorkloadKind::Service,
        WorkloadKind::Job | WorkloadKind::Cron => WorkloadKind::Job,
    };
    let job = spec.job.map(|job| JobPolicy { completions: 1, ..job });

    // The original keeps what leads clients to it.
    WorkloadSpec {
        kind,
        replicas: 1,
        job,
        cron: None,
        floating_ip: None,
        ingress: Vec::new(),
        ..spec
    }
}

#[cfg(test)]
mod tests {
    use dray_model::TaskPhase;
    use dray_model::assignment::{CheckpointEvent, CheckpointReport, TaskReport};
    use dray_model::checkpoint::{CheckpointFile, CheckpointOrigin, CheckpointStats};
    use dray_model::spec::NodeLossPolicy;

    use super::*;
    use crate::checkpoints::may_decrypt;
    use crate::command::{CheckpointRequest, NodeReport, Op};
    use crate::testing::{cluster, node_info, place_task, run, workload_spec};

    /// Reports a task's phase, and at least `restarts` restarts.
    fn report(state: &mut State, id: &TaskId, phase: TaskPhase, restarts: u32) {
        let task = state.task(id).unwrap();
        let node = task.node.clone().unwrap();
        let restarts = restarts.max(task.observed.restarts);
        let tasks =
            vec![TaskReport { restarts, ..TaskReport::new(id.clone(), task.epoch, phase, 1) }];
        let session = state.session(&node).unwrap();
        run(state, Op::Report(NodeReport { tasks, ..NodeReport::empty(node, session) })).unwrap();
    }

    fn request_checkpoint(state: &mut State, id: &TaskId, name: &CheckpointName) {
        let request = CheckpointRequest {
            task: id.clone(),
            name: Some(name.clone()),
            leave_running: true,
            base: None,
            origin: CheckpointOrigin::User,
        };
        run(state, Op::CreateCheckpoint(request)).unwrap();
    }

    fn taken() -> CheckpointEvent {
        let file = CheckpointFile { digest: "sha256:b".into(), size_bytes: 1, at_ms: 1 };
        CheckpointEvent::Taken { file, stats: CheckpointStats::default() }
    }

    fn report_checkpoint(
        state: &mut State,
        node: &NodeName,
        name: &CheckpointName,
        event: CheckpointEvent,
    ) {
        let checkpoints = vec![CheckpointReport { checkpoint: name.clone(), event }];
        let empty = NodeReport::empty(node.clone(), state.session(node).unwrap());
        run(state, Op::Report(NodeReport { checkpoints, ..empty })).unwrap();
    }

    #[test]
    fn only_the_node_that_takes_or_restores_a_checkpoint_may_decrypt_it() {
        let mut state = cluster(2);
        let (id, home) = place_task(&mut state, "web-0", workload_spec());
        let other = state.nodes().keys().find(|node| **node != home).unwrap().clone();
        report(&mut state, &id, TaskPhase::Running, 0);
        let name: CheckpointName = "mine".parse().unwrap();
        let allowed = |state: &State| {
            let checkpoint = state.checkpoint(&name).unwrap();
            [&home, &other].map(|node| may_decrypt(state, node, checkpoint))
        };

        request_checkpoint(&mut state, &id, &name);
        assert_eq!(allowed(&state), [true, false]);

        report_checkpoint(&mut state, &home, &name, taken());
        let held = CheckpointEvent::Held { digest: "sha256:b".into() };
        report_checkpoint(&mut state, &other, &name, held);
        assert_eq!(state.checkpoint(&name).unwrap().holders.len(), 2);
        assert_eq!(allowed(&state), [false, false]);

        restore(&mut state, &name, None, false).unwrap();
        report(&mut state, &id, TaskPhase::Stopped, 0);
        run(&mut state, Op::Place { task: id.clone(), node: other.clone() }).unwrap();
        assert_eq!(allowed(&state), [false, true]);

        report(&mut state, &id, TaskPhase::Running, 0);
        assert_eq!(allowed(&state), [false, false]);
    }

    #[test]
    fn restore_continues_the_restart_count_only_after_a_reboot() {
        let mut state = cluster(1);
        let spec = WorkloadSpec { on_node_loss: Some(NodeLossPolicy::Restore), ..workload_spec() };
        let (id, node) = place_task(&mut state, "web-0", spec);
        report(&mut state, &id, TaskPhase::Running, 1);

        let name: CheckpointName = "mine".parse().unwrap();
        request_checkpoint(&mut state, &id, &name);
        report_checkpoint(&mut state, &node, &name, taken());

        let mut info = Box::new(node_info(1, 1024));
        info.boot_id = "boot-2".into();
        let reboot = Op::RegisterNode { name: node.clone(), info };
        let by_user =
            Op::RestoreCheckpoint { name, as_workload: None, allow_file_renumbering: false };
        for (op, restarts) in [(reboot, 2), (by_user, 0)] {
            run(&mut state, op).unwrap();
            report(&mut state, &id, TaskPhase::Stopped, 0);
            run(&mut state, Op::Place { task: id.clone(), node: node.clone() }).unwrap();
            assert_eq!(state.task(&id).unwrap().observed.restarts, restarts);
            report(&mut state, &id, TaskPhase::Running, 0);
        }
    }
}
