//! Plans jobs and cron jobs: starts runs that are due, records their outcome, and deletes finished
//! jobs after their TTL.

use std::time::Duration;

use dray_model::ids::TaskId;
use dray_model::job::{ConcurrencyPolicy, CronPolicy, JobRun};
use dray_model::schedule::Schedule;
use dray_model::task::TaskStatus;
use dray_model::update::TaskFailure;
use dray_model::{DesiredState, Task, TaskPhase, Workload};

use super::Plan;
use crate::command::Op;
use crate::outcome::Change;
use crate::state::State;

/// How long a node may retry starting a job's task before the job run fails. The cause may be
/// transient, or permanent such as a command missing from the container image. Balances failing a
/// run needlessly against how long its user waits for the error.
const TASK_START_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn plan_runs(state: &State, now_ms: u64, plan: &mut Plan) {
    for workload in
        state.unsettled().filter(|workload| workload.spec.kind.is_job() && !workload.deleting)
    {
        if let Some(run) = workload.latest_run() {
            match run.ended_ms {
                None => plan_completion(state, workload, run, now_ms, plan),
                Some(ended_ms) => plan_deletion(workload, ended_ms, now_ms, plan),
            }
        }

        if let Some(cron) = &workload.spec.cron {
            plan_due(workload, cron, now_ms, plan);
        }

        plan_superseded(state, workload, plan);
    }
}

/// Finishes a job run once its outcome is known.
fn plan_completion(state: &State, workload: &Workload, run: &JobRun, now_ms: u64, plan: &mut Plan) {
    let tasks: Vec<&Task> = state.desired_tasks_of(workload).collect();

    let mut run_failure = tasks.iter().find_map(|task| task_failure(state, task, now_ms));
    // A failure names a task, so a missed deadline is blamed on the first unfinished one. Without
    // an unfinished task, the deadline doesn't fail the run.
    if run_failure.is_none()
        && let Some(unfinished) = tasks.iter().find(|task| !state.is_done_or_finishing(task))
        && let Some(reason) = deadline_failure(workload, run, now_ms)
    {
        run_failure = Some(failure(&unfinished.id, reason));
    }

    let done = tasks.iter().filter(|task| state.is_done(task)).count();
    if run_failure.is_none() && done < workload.slots().len() {
        return;
    }

    let reason = match &run_failure {
        Some(failure) => failure.reason.clone(),
        None => "all tasks succeeded".into(),
    };
    let op = Op::FinishRun {
        workload: workload.name.clone(),
        revision: workload.revision,
        failure: run_failure.map(Box::new),
    };
    plan.push(op, reason);

    // A plan has one step per task. Marking the tasks as handled keeps the later stages from
    // creating or placing them for the finished run.
    for slot in workload.slots() {
        plan.handled_tasks.insert(TaskId { workload: workload.name.clone(), slot });
    }
}

/// Returns the failure if a job's task has failed permanently, which fails the whole job run.
fn task_failure(state: &State, task: &Task, now_ms: u64) -> Option<TaskFailure> {
    let TaskStatus { phase, last_exit, restarts, message, last_transition_ms, .. } = &task.observed;
    let time_in_phase = Duration::from_millis(now_ms.saturating_sub(*last_transition_ms));
    // `Failed` means that the task couldn't start, which its node keeps retrying.
    if *phase == TaskPhase::Failed && time_in_phase >= TASK_START_TIMEOUT {
        return Some(failure(&task.id, message.clone()));
    }

    let exit = (*last_exit)?;
    if exit.success() || !state.is_done(task) {
        return None;
    }

    let restart_note = match restarts {
        0 => String::new(),
        1 => " after 1 restart".into(),
        restarts => format!(" after {restarts} restarts"),
    };

    let cause = if message.is_empty() {
        format!("exited with code {}", exit.code)
    } else {
        message.clone()
    };
    Some(failure(&task.id, format!("{cause}{restart_note}")))
}

fn failure(task: &TaskId, reason: String) -> TaskFailure {
    TaskFailure { task: task.clone(), reason, last_logs: String::new() }
}

/// Returns a failure message if a job run has exceeded its `activeDeadline`.
fn deadline_failure(workload: &Workload, run: &JobRun, now_ms: u64) -> Option<String> {
    let deadline = workload.spec.job.as_ref()?.active_deadline?;
    let passed = Duration::from_millis(now_ms.saturating_sub(run.started_ms));
    (passed >= deadline)
        .then(|| format!("exceeded its deadline of {}", humantime::format_duration(deadline)))
}

/// Deletes a finished job once its `ttlAfterFinished` has expired. The job's volumes are kept.
fn plan_deletion(workload: &Workload, ended_ms: u64, now_ms: u64, plan: &mut Plan) {
    if workload.spec.cron.is_some() {
        return;
    }

    let ttl_after_finished = workload.spec.job.as_ref().and_then(|job| job.ttl_after_finished);
    let Some(ttl_after_finished) = ttl_after_finished else { return };

    if Duration::from_millis(now_ms.saturating_sub(ended_ms)) >= ttl_after_finished {
        let object = Change::Workload(workload.name.clone());
        let etag = workload.etag.clone();
        let op = Box::new(Op::DeleteWorkload { name: workload.name.clone(), volumes: false });
        let reason =
            format!("the job finished {} ago", humantime::format_duration(ttl_after_finished));
        plan.push(Op::IfMatch { object, etag, op }, reason);
    }
}

/// Starts or skips the most recent due run of a cron job.
fn plan_due(workload: &Workload, cron: &CronPolicy, now_ms: u64, plan: &mut Plan) {
    // The schedule was validated when the workload was applied.
    let Some(due_ms) = Schedule::of(cron).ok().and_then(|schedule| schedule.last(now_ms)) else {
        return;
    };
    // This run has already been started or skipped.
    if due_ms <= workload.scheduled_ms {
        return;
    }

    let name = workload.name.clone();
    let delay = Duration::from_millis(now_ms - due_ms);
    let skip_reason = if cron.suspended {
        Some("the cron job is suspended".into())
    } else if delay > cron.starting_deadline {
        let delay = humantime::format_duration(Duration::from_secs(delay.as_secs()));
        Some(format!("the run is {delay} late, which exceeds `startingDeadline`"))
    } else if workload.has_active_run() && cron.concurrency_policy == ConcurrencyPolicy::Forbid {
        Some("the previous run is still active".into())
    } else {
        None
    };
    match skip_reason {
        Some(why) => plan.push(Op::SkipRun { workload: name, due_ms, why: why.clone() }, why),
        None => plan.push(Op::StartRun { workload: name, due_ms }, "the run is due"),
    }
}

/// Stops the tasks of a job's earlier run once a new run has started. They are then placed again
/// for the new run.
fn plan_superseded(state: &State, workload: &Workload, plan: &mut Plan) {
    for task in state.desired_tasks_of(workload) {
        let is_earlier = task.revision != workload.revision;
        if is_earlier && task.desired == DesiredState::Run && !state.is_vacant(task) {
            let op = Op::StopTask { task: task.id.clone() };
            plan.push_for(&task.id, op, format!("superseded by run {}", workload.revision));
        }
    }
}
