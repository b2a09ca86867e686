//! The conditions of a workload.

mod failure;
#[cfg(test)]
mod tests;

use std::time::{Duration, UNIX_EPOCH};

use dray_model::schedule::Schedule;
use dray_model::spec::WorkloadKind;
use dray_model::update::{RevisionOrigin, TaskFailure};
use dray_model::{Condition, Task, Workload};

use super::{PROGRESSING, READY, task};
use crate::place::replacing::next_replacement_step;
use crate::place::{ClusterSnapshot, waiting};
use crate::state::State;

const ROLLED_BACK: &str = "RolledBack";

/// How long all tasks must stay ready before their workload is ready, unless its `minReady` is
/// shorter. The delay catches applications that crash right after they start. A longer one would
/// catch more, but every `apply` waits for it.
const MIN_READY_LIMIT: Duration = Duration::from_secs(5);

/// Returns a workload's conditions: `Ready`, `Progressing` and `RolledBack`. `Ready` can change
/// just because time passes, without a write to the state. The ingress's workload also has
/// `OptionsAccepted`.
pub fn of_workload(state: &State, workload: &Workload, now_ms: u64) -> Vec<Condition> {
    let tasks: Vec<&Task> = state.desired_tasks_of(workload).collect();
    let (ready_tasks, unready_tasks) = tasks.iter().partition(|task| task::is_ready(state, task));

    let view = WorkloadView { state, workload, tasks, ready_tasks, unready_tasks, now_ms };
    let mut conditions = vec![view.ready(), progressing(workload), rolled_back(workload)];
    if workload.name.as_str() == dray_model::ingress::WORKLOAD {
        conditions.push(crate::ingress::options_condition(state));
    }
    conditions
}

/// A workload and its tasks at one point in time.
struct WorkloadView<'a> {
    state: &'a State,
    workload: &'a Workload,
    /// The existing tasks that the workload wants to keep.
    tasks: Vec<&'a Task>,
    /// The same tasks by readiness, which takes a lookup of each one's node.
    ready_tasks: Vec<&'a Task>,
    unready_tasks: Vec<&'a Task>,
    now_ms: u64,
}

impl<'a> WorkloadView<'a> {
    /// Returns the condition `Ready`, with the first reason that applies for why it isn't met.
    fn ready(&self) -> Condition {
        if let Some(failure) = self.failure() {
            return failure;
        }
        if self.workload.spec.kind.is_job() {
            return self.job_ready();
        }
        if self.workload.rollout.is_some() {
            return Condition::unmet(READY, "RollingOut", self.rollout_progress());
        }
        // Don't wait for tasks that have completed. Once one task of a daemon is ready, also don't
        // wait for those whose nodes are lost or full. Both kinds count as excused.
        if self.ready_count() + self.excused_count() < self.wanted() {
            return Condition::unmet(READY, "TasksNotReady", self.progress());
        }

        // Don't wait for a surplus task on a lost node, which can't report that it has stopped.
        let has_surplus_tasks = self
            .state
            .tasks_of(&self.workload.name)
            .any(|task| !self.workload.wants(task.id.slot) && !self.is_on_lost_node(task));
        if has_surplus_tasks {
            let message = format!("{}; waiting for surplus tasks to stop", self.progress());
            return Condition::unmet(READY, "ScalingDown", message);
        }

        // Wait a little, to catch applications that crash right after they start.
        let min_ready = self.workload.spec.update.min_ready.min(MIN_READY_LIMIT);
        if self.tasks.iter().any(|task| self.elapsed(task.observed.last_transition_ms) < min_ready)
        {
            return Condition::unmet(READY, "Stabilizing", "started; checking that it stays ready");
        }

        // "OthersReady" means that all tasks but the excused ones are ready.
        let reason = if self.ready_count() == self.wanted() { "AllReady" } else { "OthersReady" };
        Condition::met(READY, reason, self.progress())
    }

    /// Counts the tasks that nobody need wait for: those that have succeeded, and those of a
    /// working daemon whose nodes are lost or full.
    fn excused_count(&self) -> usize {
        let is_working_daemon =
            self.workload.spec.kind == WorkloadKind::Daemon && self.ready_count() > 0;
        self.tasks
            .iter()
            .filter(|task| self.has_completed(task) || (is_working_daemon && self.lacks_node(task)))
            .count()
    }

    fn lacks_node(&self, task: &Task) -> bool {
        self.is_on_lost_node(task)
            || (self.state.is_waiting(task) && waiting::pending_reason(self.state, task).is_some())
    }

    fn has_completed(&self, task: &Task) -> bool {
        task.revision == self.workload.revision
            && task::final_exit(task).is_some()
            && has_succeeded(task)
    }

    fn is_on_lost_node(&self, task: &Task) -> bool {
        self.state.node_of(task).is_some_and(|node| !node.is_ready())
    }

    /// Returns the `Ready` condition of a job whose latest run, if any, hasn't failed.
    fn job_ready(&self) -> Condition {
        let Some(run) = self.workload.latest_run() else {
            return Condition::met(READY, "Scheduled", describe_next_run(self.workload));
        };

        let wanted = self.workload.spec.replicas;
        if run.ended_ms.is_some() {
            return Condition::met(READY, "Succeeded", format!("{wanted} of {wanted} succeeded"));
        }

        let succeeded = self
            .tasks
            .iter()
            .filter(|task| self.state.is_done(task) && has_succeeded(task))
            .count();

        Condition::unmet(
            READY,
            "Running",
            format!("{succeeded} of {wanted} succeeded{}", self.unready_suffix()),
        )
    }

    /// Formats how many tasks are ready, and why one of the others isn't.
    fn progress(&self) -> String {
        format!("{} of {} ready{}", self.ready_count(), self.wanted(), self.unready_suffix())
    }

    /// Formats how many tasks a rollout has replaced with ready ones, and what the rollout is
    /// waiting for.
    fn rollout_progress(&self) -> String {
        let updated = self.ready_count();
        let wanted = self.wanted();
        let settling = if updated == wanted {
            "; waiting for the last task to stay ready for `minReady`"
        } else {
            ""
        };

        format!(
            "{updated} of {wanted} updated{settling}{}",
            self.replacement_blocker().unwrap_or_else(|| self.unready_suffix())
        )
    }

    fn replacement_blocker(&self) -> Option<String> {
        let is_old =
            |task: &&&Task| task.revision != self.workload.revision && task.observed.is_ready();
        let next = self.tasks.iter().rfind(is_old)?;
        let why =
            next_replacement_step(&ClusterSnapshot::new(self.state), self.workload, next).err()?;
        Some(format!("; {} is {why}", next.id))
    }

    /// Returns a message suffix that says why one of the tasks isn't ready, or an empty string. At
    /// most one pending task is explained, because an explanation may examine every node.
    fn unready_suffix(&self) -> String {
        let is_finished = |task: &Task| self.state.has_exited(task) && has_succeeded(task);
        let unready = self.unready_tasks.iter().copied().filter(|task| !is_finished(task));
        let (pending, placed): (Vec<&Task>, Vec<&Task>) =
            unready.partition(|task| self.state.is_waiting(task));
        for task in placed.iter().chain(pending.first()) {
            let why = waiting::reason(self.state, task);
            if !why.is_empty() {
                return format!("; {} is {}: {why}", task.id, task::status(task));
            }
        }

        String::new()
    }

    /// Returns the desired number of tasks, without a rollout's surge tasks.
    fn wanted(&self) -> usize {
        self.workload.wanted().saturating_sub(self.workload.surge()) as usize
    }

    /// Counts the ready tasks at the current revision, up to the desired number.
    fn ready_count(&self) -> usize {
        let updated =
            self.ready_tasks.iter().filter(|task| task.revision == self.workload.revision);
        updated.count().min(self.wanted())
    }

    /// Returns the tasks at the current revision. Those of earlier revisions will be replaced.
    fn updated_tasks(&self) -> impl Iterator<Item = &'a Task> {
        self.tasks.iter().copied().filter(|task| task.revision == self.workload.revision)
    }

    fn elapsed(&self, since_ms: u64) -> Duration {
        Duration::from_millis(self.now_ms.saturating_sub(since_ms))
    }
}

fn progressing(workload: &Workload) -> Condition {
    let revision = workload.revision;
    match workload.rollout {
        _ if workload.deleting => Condition::unmet(PROGRESSING, "Deleting", ""),
        Some(rollout) if rollout.paused => {
            Condition::unmet(PROGRESSING, "RolloutPaused", "the rollout is paused")
        }
        Some(_) => {
            Condition::met(PROGRESSING, "RollingOut", format!("rolling out revision {revision}"))
        }
        None if workload.has_active_run() => {
            Condition::met(PROGRESSING, "Running", format!("run {revision} is active"))
        }
        None => Condition::unmet(PROGRESSING, "Idle", ""),
    }
}

fn rolled_back(workload: &Workload) -> Condition {
    let revision = workload.revision;
    let origin = workload.revisions.get(&revision).map(|known| known.origin);
    if !matches!(origin, Some(RevisionOrigin::Rollback { .. })) {
        return Condition::unmet(ROLLED_BACK, "NoRollback", "");
    }

    // An automatic rollback directly follows the revision that failed.
    let failed = revision - 1;
    let why = revision_failure(workload, failed).map(describe_failure).unwrap_or_default();
    let message = format!("revision {failed} failed; replaced by revision {revision}{why}");
    Condition::met(ROLLED_BACK, "RolloutFailed", message)
}

fn revision_failure(workload: &Workload, revision: u64) -> Option<&TaskFailure> {
    workload.revisions.get(&revision)?.failure.as_ref()
}

/// Formats a task's failure and its last log lines, as further lines of a message.
fn describe_failure(TaskFailure { task, reason, last_logs }: &TaskFailure) -> String {
    let quoted: String = last_logs.lines().flat_map(|line| ["\n  | ", line]).collect();
    format!("\ntask/{task}: {reason}{quoted}")
}

/// Returns the Unix time in milliseconds of a cron workload's next run, if one is scheduled.
pub fn next_run_ms(workload: &Workload) -> Option<u64> {
    let cron = workload.spec.cron.as_ref().filter(|cron| !cron.suspended && !workload.deleting)?;
    Schedule::of(cron).ok()?.next(workload.scheduled_ms)
}

fn describe_next_run(workload: &Workload) -> String {
    let Some(next_ms) = next_run_ms(workload) else { return "no run is due".into() };
    format!(
        "next run starts at {}",
        humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(next_ms))
    )
}

/// Whether a task that has ended did so without an error.
pub fn has_succeeded(task: &Task) -> bool {
    task.observed.last_exit.is_none_or(|exit| exit.success())
}
