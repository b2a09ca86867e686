//! Jobs: workloads that run to completion. A `job` workload runs once; a `cron` workload runs on a
//! schedule.
//!
//! Each run has its own revision, so tasks of different runs are never confused.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::duration;
use crate::update::TaskFailure;

/// Number of runs kept in a job's history. As many as a workload's revisions (`REVISIONS_KEPT`).
pub const RUNS_KEPT: usize = 10;

/// Settings for a job's runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobPolicy {
    /// How many tasks must succeed.
    pub completions: u32,
    /// How many tasks run at a time.
    pub parallelism: u32,
    /// Maximum duration of one run of the job. A run that exceeds it fails.
    #[serde(with = "optional", skip_serializing_if = "Option::is_none")]
    pub active_deadline: Option<Duration>,
    /// How long after it finishes the job is deleted. If unset, it stays until a user deletes it.
    #[serde(with = "optional", skip_serializing_if = "Option::is_none")]
    pub ttl_after_finished: Option<Duration>,
}

impl Default for JobPolicy {
    fn default() -> Self {
        JobPolicy {
            completions: 1,
            parallelism: 1,
            active_deadline: None,
            ttl_after_finished: None,
        }
    }
}

/// The schedule of a `cron` workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CronPolicy {
    /// A crontab(5) expression: minute, hour, day of month, month, day of week.
    pub schedule: String,
    /// The IANA time zone in which the schedule is interpreted.
    #[serde(default = "CronPolicy::default_time_zone")]
    pub time_zone: String,
    /// What happens when a cron run is due while the previous one is still active.
    #[serde(default)]
    pub concurrency_policy: ConcurrencyPolicy,
    /// How late a cron run may still start if it was missed because the cluster had no leader at
    /// its scheduled time.
    #[serde(default = "CronPolicy::default_starting_deadline", with = "duration")]
    pub starting_deadline: Duration,
    /// While true, no new runs of the cron job start.
    #[serde(default)]
    pub suspended: bool,
}

impl CronPolicy {
    /// The default time zone of a schedule.
    pub fn default_time_zone() -> String {
        "UTC".into()
    }

    /// The default deadline for starting a missed cron run.
    pub fn default_starting_deadline() -> Duration {
        Duration::from_secs(3600)
    }
}

/// What happens when a cron run is due while the previous one is still active.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConcurrencyPolicy {
    /// The new cron run is skipped while the previous one is active.
    #[default]
    Forbid,
    /// The previous cron run is stopped and replaced by the new one.
    Replace,
}

/// One run of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JobRun {
    /// When the job's run started, in Unix milliseconds.
    pub started_ms: u64,
    /// When the job's run finished, in Unix milliseconds. `None` while it is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Why the job's run failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<TaskFailure>,
}

/// Serde support for optional durations, for use with `#[serde(with = ...)]`.
pub mod optional {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::duration;

    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct DurationString(#[serde(with = "duration")] Duration);

    /// Serializes an optional duration as a string such as `1m 30s`.
    ///
    /// # Errors
    /// Returns only the serializer's own errors: every duration has a text form.
    pub fn serialize<S: Serializer>(value: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        value.map(DurationString).serialize(to)
    }

    /// Deserializes an optional duration from a string such as `1m 30s`.
    ///
    /// # Errors
    /// Fails if the value is neither null nor a string with a valid duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<DurationString>::deserialize(from)?.map(|item| item.0))
    }
}
