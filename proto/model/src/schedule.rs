//! The times at which a `cron` workload runs.
//!
//! Schedules are evaluated only by the scheduler that proposes a command, and the Raft log stores
//! the resulting times. Otherwise schedulers with different time zone databases could disagree.

use std::str::FromStr;

use chrono::{DateTime, TimeZone, Utc};
use chrono_tz::Tz;
use croner::Cron;

use crate::job::CronPolicy;

/// Why a cron schedule is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    /// The cron expression can't be parsed.
    #[error(
        "invalid schedule {text:?}: expected minute, hour, day of month, month and day of week, \
         such as \"30 3 * * *\", or @daily ({why})"
    )]
    Pattern {
        text: String,
        /// The cron parser's error message.
        why: String,
    },
    /// The cron expression matches no date, such as February 30.
    #[error("schedule {text:?} never matches any date")]
    Never { text: String },
    /// The time zone is not in the IANA database.
    #[error("unknown time zone {text:?}: use a name such as \"Europe/Berlin\" or \"UTC\"")]
    TimeZone { text: String },
}

/// A parsed cron expression with its time zone.
#[derive(Debug, Clone)]
pub struct Schedule {
    cron: Cron,
    zone: Tz,
}

impl Schedule {
    /// Parses the schedule of a `cron` workload.
    ///
    /// # Errors
    /// Fails if the expression or the time zone is invalid, or if the schedule never matches.
    pub fn of(policy: &CronPolicy) -> Result<Schedule, ScheduleError> {
        let text = &policy.schedule;
        let pattern = |why: String| ScheduleError::Pattern { text: text.clone(), why };
        let cron = Cron::from_str(text).map_err(|error| pattern(error.to_string()))?;
        let zone = Tz::from_str(&policy.time_zone)
            .map_err(|_| ScheduleError::TimeZone { text: policy.time_zone.clone() })?;
        let schedule = Schedule { cron, zone };

        // Any start time works: a schedule that matches at all recurs within the years that the
        // search covers.
        schedule.next(0).ok_or_else(|| ScheduleError::Never { text: text.clone() })?;
        Ok(schedule)
    }

    /// The first scheduled time after `after_ms`, in Unix milliseconds.
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        let found = self.cron.find_next_occurrence(&self.at(after_ms)?, false).ok()?;
        u64::try_from(found.timestamp_millis()).ok()
    }

    /// The last scheduled time at or before `until_ms`, in Unix milliseconds.
    pub fn last(&self, until_ms: u64) -> Option<u64> {
        let found = self.cron.find_previous_occurrence(&self.at(until_ms)?, true).ok()?;
        u64::try_from(found.timestamp_millis()).ok()
    }

    fn at(&self, ms: u64) -> Option<DateTime<Tz>> {
        let utc = Utc.timestamp_millis_opt(i64::try_from(ms).ok()?).single()?;
        Some(utc.with_timezone(&self.zone))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(schedule: &str, zone: &str) -> Result<Schedule, String> {
        let policy = CronPolicy {
            schedule: schedule.into(),
            time_zone: zone.into(),
            concurrency_policy: crate::job::ConcurrencyPolicy::Forbid,
            starting_deadline: CronPolicy::default_starting_deadline(),
            suspended: false,
        };
        Schedule::of(&policy).map_err(|error| error.to_string())
    }

    fn ms(text: &str) -> u64 {
        let at = humantime::parse_rfc3339(text).unwrap();
        at.duration_since(std::time::UNIX_EPOCH).unwrap().as_millis().try_into().unwrap()
    }

    #[test]
    fn schedule_uses_time_zone() {
        let nightly = schedule("30 3 * * *", "Europe/Berlin").unwrap();
        let winter = ms("2026-12-21T08:00:00Z");
        assert_eq!(nightly.next(winter), Some(ms("2026-12-22T02:30:00Z")));
        assert_eq!(nightly.last(winter), Some(ms("2026-12-21T02:30:00Z")));
        let summer = ms("2026-07-01T08:00:00Z");
        assert_eq!(nightly.last(summer), Some(ms("2026-07-01T01:30:00Z")));
    }

    #[test]
    fn last_is_inclusive_and_next_is_exclusive() {
        let hourly = schedule("@hourly", "UTC").unwrap();
        let at = ms("2026-12-21T08:00:00Z");
        assert_eq!((hourly.last(at), hourly.next(at)), (Some(at), Some(at + 3_600_000)));
        assert_eq!(hourly.last(at - 1), Some(at - 3_600_000));
    }

    #[test]
    fn dst_change_yields_one_run() {
        let nightly = schedule("30 2 * * *", "Europe/Berlin").unwrap();
        for (from, until) in [
            ("2026-03-28T12:00:00Z", "2026-03-29T12:00:00Z"),
            ("2026-10-24T12:00:00Z", "2026-10-25T12:00:00Z"),
        ] {
            let first = nightly.next(ms(from)).unwrap();
            assert!(first < ms(until) && nightly.next(first).unwrap() > ms(until), "{from}");
        }
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for (text, zone, problem) in [
            ("every night", "UTC", "invalid schedule"),
            ("61 * * * *", "UTC", "invalid schedule"),
            ("0 0 30 2 *", "UTC", "never matches"),
            ("0 0 * * *", "Europe/Atlantis", "unknown time zone"),
        ] {
            let error = schedule(text, zone).unwrap_err();
            assert!(error.contains(problem), "{text}: {error}");
        }
        schedule("0 0 29 2 *", "UTC").unwrap();
    }
}
