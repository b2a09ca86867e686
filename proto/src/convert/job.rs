//! Conversions for jobs, their schedules and their runs.

use super::spec::{duration, millis};
use super::{ValidationError, enumerated, enumeration, if_set};
use crate::v1 as wire;
use dray_model::job::{ConcurrencyPolicy, CronPolicy, JobPolicy, JobRun};
use std::time::Duration;

enumeration!(ConcurrencyPolicy, default, { Forbid, Replace });

impl From<JobPolicy> for wire::JobPolicy {
    fn from(policy: JobPolicy) -> Self {
        wire::JobPolicy {
            completions: policy.completions,
            parallelism: policy.parallelism,
            active_deadline_ms: policy.active_deadline.map_or(0, millis),
            ttl_after_finished_ms: policy.ttl_after_finished.map(millis),
        }
    }
}

impl From<wire::JobPolicy> for JobPolicy {
    fn from(policy: wire::JobPolicy) -> Self {
        JobPolicy {
            completions: policy.completions.max(1),
            parallelism: policy.parallelism.max(1),
            active_deadline: if_set(policy.active_deadline_ms).map(Duration::from_millis),
            ttl_after_finished: policy.ttl_after_finished_ms.map(Duration::from_millis),
        }
    }
}

impl From<CronPolicy> for wire::CronPolicy {
    fn from(policy: CronPolicy) -> Self {
        wire::CronPolicy {
            schedule: policy.schedule,
            time_zone: policy.time_zone,
            concurrency_policy: wire::ConcurrencyPolicy::from(policy.concurrency_policy).into(),
            starting_deadline_ms: millis(policy.starting_deadline),
            suspended: policy.suspended,
        }
    }
}

impl TryFrom<wire::CronPolicy> for CronPolicy {
    type Error = ValidationError;
    fn try_from(policy: wire::CronPolicy) -> Result<Self, ValidationError> {
        let field = "spec.cron.concurrencyPolicy";
        Ok(CronPolicy {
            schedule: policy.schedule,
            time_zone: if_set(policy.time_zone).unwrap_or_else(CronPolicy::default_time_zone),
            concurrency_policy: enumerated::<wire::ConcurrencyPolicy, _>(policy.concurrency_policy, field)?,
            starting_deadline: duration(policy.starting_deadline_ms, CronPolicy::default_starting_deadline()),
            suspended: policy.suspended,
        })
    }
}

impl From<(u64, JobRun)> for wire::JobRun {
    fn from((number, run): (u64, JobRun)) -> Self {
        let (failed_task, failure, last_logs) = super::update::failure_to_wire(run.failure);
        let (started_ms, ended_ms) = (run.started_ms, run.ended_ms.unwrap_or_default());
        wire::JobRun { number, started_ms, ended_ms, failed_task, failure, last_logs }
    }
}
