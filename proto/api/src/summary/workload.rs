//! The summary of a workload.

use dray_proto::v1::{
    JobRun, ReadyCount, StatusLevel, StatusSummary, Workload, WorkloadStatus, WorkloadType,
};

use super::{new, qualify};
use crate::Object as _;
use crate::wait::{READY, STABILIZING, is_rolled_back};

/// Sums up a workload: whether it serves, and then what its update does, as in
/// `Ready,RolledBack`. A job is summed up by its last run.
pub fn of(workload: &Workload) -> StatusSummary {
    let Some(status) = &workload.status else { return new("Unknown", StatusLevel::Warning) };
    if status.deleting {
        return new("Deleting", StatusLevel::Progressing);
    }
    if is_job(workload) {
        return of_job(workload, status);
    }

    let mut summary = of_service(workload, status);
    if let Some((word, level)) = update(workload, status) {
        qualify(&mut summary, word, level);
    }
    summary
}

/// Counts a workload's ready tasks, of its replicas. For a job, counts the tasks that have
/// succeeded, of its completions.
pub fn tasks(workload: &Workload) -> ReadyCount {
    let (Some(spec), Some(status)) = (&workload.spec, &workload.status) else {
        return ReadyCount::default();
    };

    let ready = if is_job(workload) { status.succeeded } else { status.ready };
    let all = if spec.r#type() == WorkloadType::Daemon {
        status.wanted
    } else {
        spec.job.and_then(|job| job.completions).or(spec.replicas).unwrap_or(1)
    };
    ReadyCount { ready, all }
}

/// Whether the workload's tasks run to completion, i.e. it is a job or cron job.
pub fn is_job(workload: &Workload) -> bool {
    let kind = workload.spec.as_ref().map(|spec| spec.r#type());
    matches!(kind, Some(WorkloadType::Job | WorkloadType::Cron))
}

/// Sums up one run of a job.
pub fn of_run(run: &JobRun) -> StatusSummary {
    match (&run.ended_at, &run.failure) {
        (None, _) => new("Running", StatusLevel::Progressing),
        (Some(_), None) => new("Succeeded", StatusLevel::Ok),
        (Some(_), Some(_)) => new("Failed", StatusLevel::Critical),
    }
}

fn of_job(workload: &Workload, status: &WorkloadStatus) -> StatusSummary {
    let cron = workload.spec.as_ref().and_then(|spec| spec.cron.as_ref());
    let is_suspended = cron.is_some_and(|cron| cron.suspended);
    let Some(run) = status.runs.last() else {
        return new(if is_suspended { "Suspended" } else { "Scheduled" }, StatusLevel::Idle);
    };

    let mut summary = of_run(run);
    if is_suspended {
        qualify(&mut summary, "Suspended", StatusLevel::Idle);
    }
    summary
}

/// Says whether a service or a daemon serves, at whichever revision.
fn of_service(workload: &Workload, status: &WorkloadStatus) -> StatusSummary {
    let ReadyCount { ready, all } = tasks(workload);
    let condition = workload.condition(READY).cloned().unwrap_or_default();
    // The word for the update says why a rollout has failed.
    let has_failed = condition.failed && status.rollout.is_none();

    let mut summary = if all == 0 {
        new("NoTasks", StatusLevel::Idle)
    } else if status.succeeded >= all && !has_failed {
        new("Completed", StatusLevel::Idle)
    } else if ready == 0 {
        new("Down", StatusLevel::Critical)
    } else if ready + status.succeeded < all || has_failed {
        new("Degraded", StatusLevel::Warning)
    } else if condition.reason == STABILIZING {
        new(STABILIZING, StatusLevel::Progressing)
    } else {
        new("Ready", StatusLevel::Ok)
    };

    if has_failed {
        qualify(&mut summary, &condition.reason, StatusLevel::Warning);
    }
    summary
}

/// Says what a workload's latest update does or has done, unless it has simply succeeded.
fn update(workload: &Workload, status: &WorkloadStatus) -> Option<(&'static str, StatusLevel)> {
    let is_rollback = is_rolled_back(workload);
    let has_failed = status.revisions.last().is_some_and(|one| one.failure.is_some());

    match status.rollout {
        Some(rollout) if rollout.paused && has_failed => {
            Some(("UpdateFailed", StatusLevel::Warning))
        }
        Some(rollout) if rollout.paused => Some(("UpdatePaused", StatusLevel::Warning)),
        Some(_) if is_rollback => Some(("RollingBack", StatusLevel::Warning)),
        Some(_) => Some(("Updating", StatusLevel::Progressing)),
        None => is_rollback.then_some(("RolledBack", StatusLevel::Warning)),
    }
}

#[cfg(test)]
mod tests {
    use dray_proto::v1::{Condition, Revision, RevisionOrigin, Rollout, TaskFailure, WorkloadSpec};

    use super::*;
    use crate::summary::spelled;

    #[track_caller]
    fn check(kind: WorkloadType, status: WorkloadStatus, expected: &str) {
        let spec = WorkloadSpec { r#type: kind.into(), replicas: Some(2), ..Default::default() };
        let workload = Workload { spec: Some(spec), status: Some(status), metadata: None };
        let ReadyCount { ready, all } = tasks(&workload);
        assert_eq!(format!("{} {ready}/{all}", spelled(&of(&workload))), expected);
    }

    #[test]
    fn service_says_whether_it_serves_and_what_its_update_does() {
        use RevisionOrigin::{Apply, Rollback};

        let active = Some(Rollout::default());
        let paused = Some(Rollout { paused: true, ..Default::default() });
        for (ready, origin, rollout, expected) in [
            (2, Apply, None, "Ok Ready 2/2"),
            (1, Apply, None, "Warning Degraded 1/2"),
            (0, Apply, None, "Critical Down 0/2"),
            (2, Apply, active, "Progressing Ready,Updating 2/2"),
            (0, Apply, paused, "Critical Down,UpdatePaused 0/2"),
            (0, Rollback, active, "Critical Down,RollingBack 0/2"),
            (2, Rollback, None, "Warning Ready,RolledBack 2/2"),
            (0, Rollback, None, "Critical Down,RolledBack 0/2"),
        ] {
            let revisions = vec![Revision { origin: origin.into(), ..Default::default() }];
            let status = WorkloadStatus { ready, revisions, rollout, ..Default::default() };
            check(WorkloadType::Service, status, expected);
        }
    }

    #[test]
    fn service_that_has_exited_is_completed_unless_it_has_failed() {
        for (failed, expected) in
            [(false, "Idle Completed 0/2"), (true, "Critical Down,Exited 0/2")]
        {
            let reason = "Exited".into();
            let conditions =
                vec![Condition { r#type: READY.into(), failed, reason, ..Default::default() }];
            let status = WorkloadStatus { succeeded: 2, conditions, ..Default::default() };
            check(WorkloadType::Service, status, expected);
        }
    }

    #[test]
    fn job_is_summed_up_by_its_last_run() {
        let ended_at = dray_proto::time::from_ms(1);
        for (succeeded, ended_at, failure, expected) in [
            (1, None, None, "Progressing Running 1/2"),
            (2, ended_at, None, "Ok Succeeded 2/2"),
            (0, ended_at, Some(TaskFailure::default()), "Critical Failed 0/2"),
        ] {
            let runs = vec![JobRun { ended_at, failure, ..Default::default() }];
            let status = WorkloadStatus { succeeded, runs, ..Default::default() };
            check(WorkloadType::Job, status, expected);
        }
        check(WorkloadType::Cron, WorkloadStatus::default(), "Idle Scheduled 0/2");
    }
}
