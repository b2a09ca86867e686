//! The times at which a `cron` workload runs.
//!
//! Schedules are evaluated only by the scheduler that proposes a command, and the Raft log stores
//! the resulting times. Otherwise schedulers with different time zone databases could disagree.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule};
use jiff::ZonedDateTime;
use jiff::tz::TimeZone;

use crate::job::CronPolicy;
use crate::time_zone;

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
    /// The cron expression has more than five fields, and needs none of the others.
    #[error(
        "schedule {text:?} has more than five fields, so its first would be seconds, not minutes: \
         write only minute, hour, day of month, month and day of week, such as \"30 3 * * *\""
    )]
    ExtraFields { text: String },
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
    zone: TimeZone,
}

impl Schedule {
    /// Parses a schedule that a user submits.
    ///
    /// Some cron dialects put seconds before the five fields, and others the year after them, so
    /// that `0 3 * * * *` is hourly in one and nightly in the other. A sixth field is therefore
    /// accepted only to run several times a minute.
    ///
    /// # Errors
    /// Fails like [`Schedule::of`], and for any other use of a sixth or seventh field.
    pub fn submitted(policy: &CronPolicy) -> Result<Schedule, ScheduleError> {
        let schedule = Schedule::of(policy)?;
        match policy.schedule.split_whitespace().collect::<Vec<_>>()[..] {
            [_] | [_, _, _, _, _] => Ok(schedule),
            [seconds, _, _, _, _, _] if seconds.parse::<u8>().is_err() => Ok(schedule),
            _ => Err(ScheduleError::ExtraFields { text: policy.schedule.clone() }),
        }
    }

    /// Parses the schedule of a `cron` workload.
    ///
    /// # Errors
    /// Fails if the expression or the time zone is invalid, or if the schedule never matches.
    pub fn of(policy: &CronPolicy) -> Result<Schedule, ScheduleError> {
        let text = &policy.schedule;
        let pattern = |why: String| ScheduleError::Pattern { text: text.clone(), why };
        // When the clocks change, each listed time runs once. A schedule with `*` or a step in its
        // time of day keeps its interval instead.
        let parser = CronParser::builder().fixed_time_rule(FixedTimeRule::NoWildcard).build();
        let cron = parser.parse(text).map_err(|error| pattern(error.to_string()))?;
        let zone = time_zone::find(&policy.time_zone)
            .ok_or_else(|| ScheduleError::TimeZone { text: policy.time_zone.clone() })?;
        let schedule = Schedule { cron, zone };

        // Any start time works: a schedule that matches at all recurs within the years that the
        // search covers.
        schedule.next(0).ok_or_else(|| ScheduleError::Never { text: text.clone() })?;
        Ok(schedule)
    }

    /// The first scheduled time after `after_ms`, in Unix milliseconds.
    pub fn next(&self, after_ms: u64) -> Option<u64> {
        let found = self.cron.find_next_occurrence(&self.at(after_ms)?, false).ok()?;
        u64::try_from(found.timestamp().as_millisecond()).ok()
    }

    /// The last scheduled time at or before `until_ms`, in Unix milliseconds.
    pub fn last(&self, until_ms: u64) -> Option<u64> {
        let found = self.cron.find_previous_occurrence(&self.at(until_ms)?, true).ok()?;
        u64::try_from(found.timestamp().as_millisecond()).ok()
    }

    fn at(&self, ms: u64) -> Option<ZonedDateTime> {
        time_zone::local_time(self.zone.clone(), ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(schedule: &str, zone: &str) -> CronPolicy {
        CronPolicy {
            schedule: schedule.into(),
            time_zone: zone.into(),
            concurrency_policy: crate::job::ConcurrencyPolicy::Forbid,
            starting_deadline: CronPolicy::default_starting_deadline(),
            suspended: false,
        }
    }

    fn schedule(schedule: &str, zone: &str) -> Result<Schedule, String> {
        Schedule::submitted(&policy(schedule, zone)).map_err(|error| error.to_string())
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

    /// The planner asks for the last time, again and again, while users are shown the next one.
    #[test]
    fn each_fixed_time_runs_once_when_the_clocks_change() {
        const HOUR_MS: u64 = 3_600_000;
        let spring = ms("2026-03-29T00:00:00Z");
        let autumn = ms("2026-10-25T00:00:00Z");

        for (text, midnight, utc_minutes) in [
            ("30 2,4 * * *", spring, &[60, 150][..]),
            ("30 2,4 * * *", autumn, &[30, 210]),
            ("15,45 2 * * *", spring, &[60]),
            ("15,45 2 * * *", autumn, &[15, 45]),
            ("30 2-3 * * *", autumn, &[30, 150]),
            ("30 * * * *", spring, &[30, 90, 150, 210]),
            ("30 * * * *", autumn, &[30, 90, 150, 210]),
        ] {
            let schedule = schedule(text, "Europe/Berlin").unwrap();
            let night = midnight..midnight + 4 * HOUR_MS;
            let expected: Vec<u64> =
                utc_minutes.iter().map(|minute| midnight + minute * 60_000).collect();

            let shown = std::iter::successors(schedule.next(midnight), |at| schedule.next(*at));
            let shown: Vec<u64> = shown.take_while(|at| night.contains(at)).collect();
            assert_eq!(shown, expected, "{text}");

            let due = night.clone().step_by(60_001).filter_map(|now| schedule.last(now));
            let mut due: Vec<u64> = due.filter(|at| night.contains(at)).collect();
            due.dedup();
            assert_eq!(due, expected, "{text}");
        }
    }

    #[test]
    fn british_columbia_stays_on_summer_time() {
        let noon = schedule("0 12 * * *", "America/Vancouver").unwrap();
        assert_eq!(noon.next(ms("2027-01-10T00:00:00Z")), Some(ms("2027-01-10T19:00:00Z")));
    }

    #[test]
    fn seconds_are_only_for_several_runs_a_minute() {
        assert_eq!(schedule("*/2 * * * * *", "UTC").unwrap().next(0), Some(2000));

        for text in ["0 3 * * * *", "0 30 3 * * *", "*/2 * * * * * *"] {
            assert!(schedule(text, "UTC").unwrap_err().contains("more than five fields"), "{text}");
            assert!(Schedule::of(&policy(text, "UTC")).is_ok(), "a stored {text} keeps running");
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
