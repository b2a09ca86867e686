//! Jobs: work that ends. A `job` workload runs once; a `cron` workload runs again at each time of its schedule.
//!
//! Each run has a revision of its own, so the tasks of one run are never taken for those of another.

use crate::duration;
use crate::update::Failure;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How many runs of a workload are remembered.
pub const RUNS_KEPT: usize = 10;

/// How a job is done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct JobPolicy {
    /// How many tasks must succeed.
    pub completions: u32,
    /// How many of them run at a time.
    pub parallelism: u32,
    /// How long a run may take. Then it has failed.
    #[serde(with = "optional", skip_serializing_if = "Option::is_none")]
    pub active_deadline: Option<Duration>,
    /// How long after its end a job is deleted. Not set: it stays until a user deletes it.
    #[serde(with = "optional", skip_serializing_if = "Option::is_none")]
    pub ttl_after_finished: Option<Duration>,
}

impl Default for JobPolicy {
    fn default() -> Self {
        JobPolicy { completions: 1, parallelism: 1, active_deadline: None, ttl_after_finished: None }
    }
}

/// When a job runs again and again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CronPolicy {
    /// The times, as in crontab(5): minute, hour, day of the month, month, day of the week.
    pub schedule: String,
    /// Where these times are meant, as in the IANA time zone database.
    #[serde(default = "CronPolicy::default_time_zone")]
    pub time_zone: String,
    /// What happens when a run is due and the last one hasn't ended.
    #[serde(default)]
    pub concurrency_policy: ConcurrencyPolicy,
    /// How late a run may still begin, after there was no leader at its time.
    #[serde(default = "CronPolicy::default_starting_deadline", with = "duration")]
    pub starting_deadline: Duration,
    /// No run begins.
    #[serde(default)]
    pub suspended: bool,
}

impl CronPolicy {
    /// The time zone if the user doesn't choose one.
    pub fn default_time_zone() -> String {
        "UTC".into()
    }

    /// How late a run may begin if the user doesn't choose a time.
    pub fn default_starting_deadline() -> Duration {
        Duration::from_secs(3600)
    }
}

/// What happens when a run is due and the last one hasn't ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ConcurrencyPolicy {
    /// The one that is due is left out.
    #[default]
    Forbid,
    /// The last one is stopped.
    Replace,
}

/// One run of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Run {
    /// When it began, in Unix milliseconds.
    pub began_ms: u64,
    /// When it ended. `None`: it goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<u64>,
    /// Why it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Failure>,
}

/// For `#[serde(with = ...)]` on durations that may be left out.
pub mod optional {
    use super::duration;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};
    use std::time::Duration;

    #[derive(Serialize, Deserialize)]
    #[serde(transparent)]
    struct Item(#[serde(with = "duration")] Duration);

    /// Writes a duration as text.
    ///
    /// # Errors
    /// Only the serializer's own.
    pub fn serialize<S: Serializer>(value: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        value.map(Item).serialize(to)
    }

    /// Reads a duration from text.
    ///
    /// # Errors
    /// The text isn't a duration.
    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        Ok(Option::<Item>::deserialize(from)?.map(|item| item.0))
    }
}
