//! Decides whether a workload won't become ready unless somebody intervenes.

use std::time::Duration;

use dray_model::spec::Template;
use dray_model::task::ContainerStatus;
use dray_model::{Condition, DesiredState, Task, TaskPhase, Workload};

use super::{WorkloadView, describe_failure, revision_failure};
use crate::conditions::{READY, down_sidecar, task};
use crate::place::waiting::pending_reason;

/// Number of restarts after which a task counts as crash-looping. Some are tolerated, because the
/// task may depend on another one that is still starting.
const CRASH_LOOP_RESTARTS: u32 = 4;

/// How long a task may keep failing to start. The cause may be transient. Balances false alarms
/// against how long `apply` waits for a hopeless task.
const TASK_START_TIMEOUT: Duration = Duration::from_secs(30);

impl WorkloadView<'_> {
    /// Returns the workload's `Ready` condition if that condition has failed.
    pub(super) fn failure(&self) -> Option<Condition> {
        let workload = self.workload;
        if workload.deleting {
            return Some(Condition::failed(READY, "Deleting", "the workload is being deleted"));
        }
        if workload.spec.kind.is_job() {
            return failed_run(workload).or_else(|| self.suspended_task());
        }

        let halted = paused_rollout(workload).or_else(|| self.suspended_task());
        // During a rollout, the planner detects tasks that exit or don't start, and fails the
        // update. Until then, nobody knows whether a rollback follows.
        if workload.rollout.is_some() {
            return halted;
        }

        halted
            .or_else(|| self.exited_task())
            .or_else(|| self.exited_sidecar())
            .or_else(|| self.crash_loop())
            .or_else(|| self.start_failure())
            .or_else(|| self.missed_deadline())
    }

    fn suspended_task(&self) -> Option<Condition> {
        self.tasks.iter().find_map(|task| Some(with_task_name(task, task::suspension(task)?)))
    }

    fn exited_task(&self) -> Option<Condition> {
        self.updated_tasks()
            .filter(|task| !self.has_completed(task))
            .find_map(|task| Some(with_task_name(task, task::final_exit(task)?)))
    }

    fn exited_sidecar(&self) -> Option<Condition> {
        let mut tasks = self.updated_tasks().filter(|task| task.desired == DesiredState::Run);
        tasks.find_map(|task| {
            let why = down_sidecar(self.state, self.workload, task)?;
            let name = &self.workload.name;
            let message =
                format!("task/{}: {why}; to try again, run `clusterctl restart {name:#}`", task.id);
            Some(Condition::failed(READY, "Exited", message))
        })
    }

    fn crash_loop(&self) -> Option<Condition> {
        let Task { id, observed, .. } = self.updated_tasks().find(|task| {
            task.observed.restarts >= CRASH_LOOP_RESTARTS
                && (task.observed.phase == TaskPhase::BackOff || self.has_crashed_sidecar(task))
        })?;
        let message = format!(
            "task/{id} keeps exiting after it starts: {}; see `clusterctl logs {id:#}`",
            observed.message
        );
        Some(Condition::failed(READY, "CrashLoop", message))
    }

    /// Whether a task is running but unready because one of its containers is waiting to restart.
    fn has_crashed_sidecar(&self, task: &Task) -> bool {
        let Some(template) = self.state.template_of(task) else { return false };
        let mut statuses = task.observed.containers.iter();
        task.observed.phase == TaskPhase::Running
            && task.observed.unready
            && statuses.any(|status| awaits_restart(template, status))
    }

    fn start_failure(&self) -> Option<Condition> {
        let Task { id, observed, .. } = self.updated_tasks().find(|task| {
            task.observed.phase == TaskPhase::Failed
                && self.unchanged_for(task) >= TASK_START_TIMEOUT
        })?;

        Some(Condition::failed(
            READY,
            "StartFailed",
            format!("task/{id} failed to start: {}", observed.message),
        ))
    }

    /// Fails a workload that has an unready task, and whose tasks haven't changed within its
    /// progress deadline.
    ///
    /// Scaling, restoring and freeing capacity leave no timestamp until the planner acts on them. A
    /// task that is about to be created, restored or placed therefore counts as progress.
    fn missed_deadline(&self) -> Option<Condition> {
        let deadline = self.workload.spec.update.progress_deadline;
        if self.tasks.len() < self.wanted()
            || self.ready_count() + self.excused_count() >= self.wanted()
            || self.tasks.iter().any(|task| self.unchanged_for(task) < deadline)
        {
            return None;
        }

        let stuck =
            self.tasks.iter().find(|task| !task.observed.is_ready() && task.restore.is_none())?;
        if self.state.is_waiting(stuck) && pending_reason(self.state, stuck).is_none() {
            return None;
        }

        let within = humantime::format_duration(deadline);
        let message =
            format!("{}; not ready within {within} (`update.progressDeadline`)", self.progress());
        Some(Condition::failed(READY, "ProgressDeadlineExceeded", message))
    }

    /// Returns the time since a task's last transition, its creation, or the creation of the
    /// workload's current revision, whichever is latest.
    fn unchanged_for(&self, task: &Task) -> Duration {
        let revision = self.workload.revisions.get(&self.workload.revision);
        let revised_ms = revision.map_or(self.workload.created_ms, |known| known.created_ms);
        self.elapsed(task.observed.last_transition_ms.max(task.created_ms).max(revised_ms))
    }
}

fn failed_run(workload: &Workload) -> Option<Condition> {
    let why = describe_failure(workload.latest_run()?.failure.as_ref()?);
    Some(Condition::failed(READY, "RunFailed", format!("run {} failed{why}", workload.revision)))
}

/// Fails a workload whose rollout a user or a task failure has paused. A revision keeps its
/// recorded failure after its rollout is resumed, so the failure alone decides nothing.
fn paused_rollout(workload: &Workload) -> Option<Condition> {
    let Workload { name, revision, rollout, .. } = workload;
    rollout.filter(|rollout| rollout.paused)?;
    let resume = format!("`clusterctl rollout resume {name:#}` to continue");
    let Some(why) = revision_failure(workload, *revision).map(describe_failure) else {
        return Some(Condition::failed(
            READY,
            "RolloutPaused",
            format!("the rollout is paused; run {resume}"),
        ));
    };

    let undo = format!("`clusterctl rollout undo {name:#}` to roll back");
    let message =
        format!("revision {revision} failed; the rollout is halted. Run {undo}, or {resume}{why}");
    Some(Condition::failed(READY, "RolloutFailed", message))
}

/// Turns a task's condition into one of its workload, by naming the task in the message.
fn with_task_name(task: &Task, condition: Condition) -> Condition {
    Condition { message: format!("task/{} {}", task.id, condition.message), ..condition }
}

/// Whether a container of a running task has exited and will be restarted.
fn awaits_restart(template: &Template, status: &ContainerStatus) -> bool {
    let Some(exit) = status.last_exit else { return false };
    let container = template.containers.iter().find(|one| one.name == status.name);
    let is_init = container.is_some_and(|one| one.is_init);
    let mode = container.and_then(|one| one.restart_policy).unwrap_or(template.restart.mode);

    !status.running && !is_init && mode.restarts(!exit.success())
}
