//! Starts, finishes and skips job runs.
//!
//! ```text
//! job:  applied -> run 1 ends                 a new template or a restart starts another run
//! cron: applied -> (due) run 2 ends -> (due) run 3 ends -> ...
//! ```
//!
//! Each run is a separate revision. A task that has finished is not rescheduled within its run,
//! even if its node is lost.

use dray_model::Workload;
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::job::{JobRun, RUNS_KEPT};
use dray_model::update::TaskFailure;

use super::{image_volumes, stale_assumption};
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Stores a job and starts a run of its newest revision. A run that is still active is marked as
/// failed.
pub(super) fn put_job_and_start_run(state: &mut State, mut workload: Workload) {
    let started_ms = state.clock_ms();
    let first = TaskId { workload: workload.name.clone(), slot: 0 };
    if let Some(last) =
        workload.runs.values_mut().next_back().filter(|last| last.ended_ms.is_none())
    {
        let reason = "replaced by a new run before it finished".into();
        last.ended_ms = Some(started_ms);
        last.failure = Some(TaskFailure { task: first, reason, last_logs: String::new() });
    }

    workload.runs.insert(workload.revision, JobRun { started_ms, ended_ms: None, failure: None });
    while workload.runs.len() > RUNS_KEPT {
        workload.runs.pop_first();
    }

    state.put_workload(workload);
}

/// Starts the cron run scheduled for `due_ms`.
pub(super) fn start_run(state: &mut State, name: &WorkloadName, due_ms: u64) -> OpResult {
    let mut old = due(state, name, due_ms)?;
    image_volumes::add(state, &mut old.spec);
    let revision = old.revision + 1;
    let etag = state.applied().to_string();
    put_job_and_start_run(state, Workload { revision, etag, scheduled_ms: due_ms, ..old });
    state.info(name, "RunStarted", format!("revision: {revision}"));
    Ok(Reply::Done)
}

/// Skips the cron run scheduled for `due_ms`.
pub(super) fn skip_run(state: &mut State, name: &WorkloadName, due_ms: u64, why: &str) -> OpResult {
    let old = due(state, name, due_ms)?;
    state.put_workload(Workload { scheduled_ms: due_ms, ..old });
    state.warn(name, "RunSkipped", why);
    Ok(Reply::Done)
}

/// Returns the cron workload if its run at `due_ms` hasn't been started or skipped yet.
fn due(state: &State, name: &WorkloadName, due_ms: u64) -> Result<Workload, Refusal> {
    let workload = state.require_workload(name)?.clone();
    let is_due =
        workload.spec.cron.is_some() && !workload.deleting && workload.scheduled_ms < due_ms;
    if is_due { Ok(workload) } else { Err(stale_assumption(format!("a run of {name} is due"))) }
}

/// Finishes a job run, because all its tasks succeeded or one failed permanently.
pub(super) fn finish_run(
    state: &mut State,
    name: &WorkloadName,
    revision: u64,
    failure: Option<&TaskFailure>,
) -> OpResult {
    let mut workload = state.require_workload(name)?.clone();
    if workload.revision != revision || !workload.has_active_run() || workload.deleting {
        return Err(stale_assumption(format!("run {revision} of {name} is active")));
    }

    let now_ms = state.clock_ms();
    if let Some(run) = workload.runs.get_mut(&revision) {
        run.ended_ms = Some(now_ms);
        run.failure = failure.cloned();
    }

    state.put_workload(workload);
    match failure {
        None => state.info(name, "Succeeded", format!("run {revision}")),
        Some(TaskFailure { task, reason, .. }) => {
            let message = format!("run {revision}: {task}: {reason}");
            state.warn(name, "RunFailed", message);
        }
    }

    Ok(Reply::Done)
}
