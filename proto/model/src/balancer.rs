//! Settings of the balancer, which live-migrates tasks to even out the nodes' load, and the
//! migration history that it keeps for each task.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use crate::backoff::Backoff;
use crate::time_zone;

/// Cluster-wide settings of the balancer, which live-migrates tasks to even out the nodes' load.
/// Stored in the Raft log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerSettings {
    pub mode: BalancerMode,
    /// How aggressively the balancer migrates. Each step up halves the cost assigned to a
    /// migration. See [`BalancerSettings::EAGERNESS`].
    pub eagerness: u32,
    /// A daily period in which only memory shortage, violated placement rules and pending tasks
    /// trigger migrations.
    pub quiet_hours: Option<QuietHours>,
}

impl BalancerSettings {
    /// The valid values of `eagerness`, which sets how aggressively the balancer migrates tasks.
    pub const EAGERNESS: RangeInclusive<u32> = 1..=5;
    /// The default for how aggressively the balancer migrates tasks. The middle of the range.
    pub const DEFAULT_EAGERNESS: u32 = 3;
}

impl Default for BalancerSettings {
    fn default() -> Self {
        BalancerSettings {
            mode: BalancerMode::Auto,
            eagerness: Self::DEFAULT_EAGERNESS,
            quiet_hours: None,
        }
    }
}

/// Whether the balancer migrates tasks automatically.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BalancerMode {
    /// Migrate tasks to relieve contention and to satisfy placement rules.
    Auto,
    /// Only suggest migrations, by emitting cluster events.
    Suggest,
    /// Neither start nor suggest migrations.
    Off,
    /// Like `Auto`, and also pack tasks onto as few nodes as can run them without contention.
    Consolidate,
}

impl BalancerMode {
    /// Whether the leader starts migrations in this mode.
    pub fn migrates(self) -> bool {
        matches!(self, BalancerMode::Auto | BalancerMode::Consolidate)
    }
}

impl fmt::Display for BalancerMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{self:?}").to_lowercase())
    }
}

/// A daily period in which the balancer starts only urgent migrations, written `09:00-17:00` or
/// `22:00-06:00 Europe/Berlin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuietHours {
    from_minute: u32,
    to_minute: u32,
    /// The time zone. Stored by name, so that a scheduler with a different time zone database can
    /// still read it from the Raft log.
    time_zone: String,
}

impl QuietHours {
    /// Whether a time, in Unix milliseconds, falls within the daily quiet hours.
    pub fn contains(&self, unix_ms: u64) -> bool {
        let zone = time_zone::find(&self.time_zone).unwrap_or(TimeZone::UTC);
        let Some(local) = time_zone::local_time(zone, unix_ms) else { return false };
        let minute = u32::from(local.hour().cast_unsigned()) * 60
            + u32::from(local.minute().cast_unsigned());

        let since_start =
            |minute: u32| (minute + MINUTES_PER_DAY - self.from_minute) % MINUTES_PER_DAY;
        since_start(minute) < since_start(self.to_minute)
    }
}

const MINUTES_PER_DAY: u32 = 24 * 60;

impl FromStr for QuietHours {
    type Err = String;
    fn from_str(text: &str) -> Result<QuietHours, String> {
        let (period, time_zone) = text.split_once(' ').unwrap_or((text, "UTC"));
        let (from_minute, to_minute) = parse_period(period)
            .ok_or("expected two different times of day as HH:MM-HH:MM, such as 09:00-17:00")?;
        time_zone::find(time_zone).ok_or_else(|| {
            format!("unknown time zone {time_zone:?}: use a name such as Europe/Berlin")
        })?;

        Ok(QuietHours { from_minute, to_minute, time_zone: time_zone.into() })
    }
}

/// Parses `HH:MM-HH:MM` into two different minutes of the day.
fn parse_period(text: &str) -> Option<(u32, u32)> {
    let (from, to) = text.split_once('-')?;
    let from = minute_of_day(from)?;
    let to = minute_of_day(to)?;
    if from == to { None } else { Some((from, to)) }
}

fn minute_of_day(time: &str) -> Option<u32> {
    let (hour, minute) = time.split_once(':')?;
    let hour: u32 = hour.parse().ok()?;
    let minute: u32 = minute.parse().ok()?;
    if hour < 24 && minute < 60 { Some(hour * 60 + minute) } else { None }
}

impl fmt::Display for QuietHours {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |minute: u32| format!("{:02}:{:02}", minute / 60, minute % 60);
        write!(f, "{}-{} {}", time(self.from_minute), time(self.to_minute), self.time_zone)
    }
}

/// A summary of a task's past migrations, from which the balancer computes the cost of the next
/// one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationHistory {
    /// The task's decaying count of recent migrations ([`MigrationHistory::recent`]) as of `at_ms`,
    /// in thousandths.
    recent_millis: u64,
    /// When the last migration was requested or aborted, in Unix milliseconds.
    at_ms: u64,
    /// The freeze time of the last successful migration, or zero if there was none.
    pub freeze_ms: u64,
    /// How many migrations were aborted since the last successful one.
    failures: u32,
    /// How many of `failures` were neither cancelled nor caused by the state of the cluster.
    pub faults: u32,
    /// Whether a user asked for the last migration.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_manual: bool,
}

const HOUR_MS: u64 = 3_600_000;
/// How long the balancer skips a task after its failed migrations. It grows quickly, because each
/// attempt may freeze the task, and the cause is likely to last.
const FAILURE_BACKOFF: Backoff =
    Backoff::exponential(Duration::from_mins(2), 4, Duration::from_hours(24));
/// Retry delay for a migration that would save a task from preemption. Far shorter than
/// [`FAILURE_BACKOFF`], because a pending task is waiting.
const URGENT_RETRY_MS: u64 = 20_000;
/// Attempt limit for a migration that would save a task from preemption. With [`URGENT_RETRY_MS`],
/// the pending task waits for 40 seconds plus the attempts themselves.
const URGENT_ATTEMPTS: u32 = 3;
/// Cap on the freeze time recorded for a task's migration. Without it, one bogus report would make
/// the task look too costly for the balancer to ever migrate again. The same as a freeze's default
/// timeout (`FREEZE_TIMEOUT_MS`).
const FREEZE_MAX_MS: u64 = 30_000;

impl MigrationHistory {
    /// The task's recent migration count, which decays with a half-life of one hour. Computed with
    /// integers, so that all schedulers get the same result.
    pub fn recent(&self, now_ms: u64) -> f32 {
        self.recent_millis(now_ms) as f32 / 1000.0
    }

    fn recent_millis(&self, now_ms: u64) -> u64 {
        let age_ms = now_ms.saturating_sub(self.at_ms);
        let halved = self.recent_millis >> (age_ms / HOUR_MS).min(63);
        halved - halved * (age_ms % HOUR_MS) / (2 * HOUR_MS)
    }

    /// Remaining back-off after failed migrations, in milliseconds. The balancer skips the task
    /// until it expires.
    pub fn backoff_ms(&self, now_ms: u64) -> u64 {
        let Some(repeats) = self.failures.checked_sub(1) else { return 0 };
        let pause_ms =
            u64::try_from(FAILURE_BACKOFF.delay(repeats).as_millis()).unwrap_or(u64::MAX);
        self.at_ms.saturating_add(pause_ms).saturating_sub(now_ms)
    }

    /// The earliest time, in Unix milliseconds, to try migrating a task that would otherwise be
    /// preempted. `None` if too many attempts have failed.
    pub fn urgent_retry_ms(&self) -> Option<u64> {
        let at_ms = if self.failures == 0 { 0 } else { self.at_ms.saturating_add(URGENT_RETRY_MS) };
        (self.failures < URGENT_ATTEMPTS).then_some(at_ms)
    }

    /// Whether a user has migrated the task within the last hour.
    pub fn is_placed_by_user(&self, now_ms: u64) -> bool {
        self.is_manual && now_ms < self.at_ms + HOUR_MS
    }

    /// Records that a migration was requested.
    pub fn record_request(&mut self, now_ms: u64) {
        self.recent_millis = (self.recent_millis(now_ms) + 1000).min(16_000);
        self.at_ms = now_ms;
    }

    /// Records that a migration was aborted.
    pub fn record_failure(&mut self, now_ms: u64) {
        self.recent_millis = self.recent_millis(now_ms);
        self.at_ms = now_ms;
        self.failures = self.failures.saturating_add(1);
    }

    /// Records that a migration succeeded.
    pub fn record_success(&mut self, freeze_ms: u64) {
        self.freeze_ms = freeze_ms.min(FREEZE_MAX_MS);
        self.failures = 0;
        self.faults = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quiet_hours_handle_midnight_and_time_zones() {
        for (text, utc_hour, is_quiet) in [
            ("09:00-17:00", 9, true),
            ("09:00-17:00", 17, false),
            ("22:00-06:00", 23, true),
            ("22:00-06:00", 5, true),
            ("22:00-06:00", 12, false),
            ("09:00-17:00 Asia/Tokyo", 1, true),
            ("09:00-17:00 Asia/Tokyo", 9, false),
        ] {
            assert_eq!(
                text.parse::<QuietHours>().unwrap().contains(utc_hour * HOUR_MS),
                is_quiet,
                "{text}"
            );
        }

        for bad in ["", "9-17", "09:00-09:00", "24:00-01:00", "09:00-17:00 Mars"] {
            assert!(bad.parse::<QuietHours>().is_err(), "{bad}");
        }
    }

    #[test]
    fn history_decays_and_failures_back_off() {
        let mut record = MigrationHistory::default();
        record.record_request(0);
        record.record_request(0);
        assert_eq!(
            [0, 1, 2, 100].map(|hours| record.recent(hours * HOUR_MS)),
            [2.0, 1.0, 0.5, 0.0]
        );

        let backoffs = [(); 7].map(|()| {
            record.record_failure(0);
            record.backoff_ms(0) / 60_000
        });
        assert_eq!(backoffs, [2, 8, 32, 128, 512, 1440, 1440]);
        record.record_success(u64::MAX);

        assert_eq!((record.backoff_ms(0), record.freeze_ms), (0, FREEZE_MAX_MS));
    }
}
