//! Judges from its measurements whether the load-balancing demo has ended relieved.

use std::fmt;
use std::ops::Range;

use crate::chart::Timeline;

/// How long the cluster must be relieved, in seconds. Enough requests for a 99th percentile.
const RELIEVED_S: f32 = 15.0;
/// How long after a migration the nodes' usage may be out of date, in seconds: one report.
const SETTLE_S: f32 = 10.0;
/// The CPU usage above which the balancer counts a node as contended.
const CONTENDED_PERCENT: u64 = 80;

/// Why the demo can't claim that the balancer has relieved the services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unrelieved {
    NoMigration,
    RecentMigration,
    ContendedNode,
    SlowClients,
    HighLatency,
}

impl fmt::Display for Unrelieved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoMigration => "the balancer migrated no task",
            Self::RecentMigration => "the last migration was too recent to measure its effect",
            Self::ContendedNode => "a node was still short of CPU",
            Self::SlowClients => "the clients did not reach their request rate",
            Self::HighLatency => "latency did not fall by half",
        })
    }
}

/// Checks that the timeline ends relieved, under the full load of `requests_per_s`.
pub(crate) fn check_relief(timeline: &Timeline, requests_per_s: f32) -> Result<(), Unrelieved> {
    let end = final_period(timeline);
    let (last_migration_s, _) = timeline.migrations.last().ok_or(Unrelieved::NoMigration)?;
    if last_migration_s + SETTLE_S > end.start {
        return Err(Unrelieved::RecentMigration);
    }

    let samples = timeline.loads.iter().filter(|(at_s, _)| end.contains(at_s));
    if samples.flat_map(|(_, nodes)| nodes).any(|percent| *percent > CONTENDED_PERCENT) {
        return Err(Unrelieved::ContendedNode);
    }
    if timeline.requests_per_s(&end) < 0.95 * requests_per_s {
        return Err(Unrelieved::SlowClients);
    }
    if timeline.p99_ms(&end) > timeline.p99_ms(&overloaded_period(timeline)) / 2.0 {
        return Err(Unrelieved::HighLatency);
    }

    Ok(())
}

/// Returns the time from the rise of the load until shortly before the first migration was seen.
pub(crate) fn overloaded_period(timeline: &Timeline) -> Range<f32> {
    timeline.rise_s..timeline.migrations.first().map_or(timeline.end_s, |(at_s, _)| at_s - 3.0)
}

pub(crate) fn final_period(timeline: &Timeline) -> Range<f32> {
    timeline.end_s - RELIEVED_S..timeline.end_s
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Judges 100 s with one request per second. Until 60 s, latency is 99 ms.
    fn judge(migration_s: Option<f32>, percent: u64, ms: f32, rate: f32) -> Option<Unrelieved> {
        let latency = |at_s: u8| (f32::from(at_s), if at_s < 60 { 99.0 } else { ms });
        let timeline = Timeline {
            rise_s: 20.0,
            end_s: 100.0,
            latencies: (0..100).map(latency).collect(),
            loads: vec![(50.0, vec![100, 0, 0]), (99.0, vec![58, 58, percent])],
            migrations: migration_s.into_iter().map(|at_s| (at_s, String::new())).collect(),
        };
        check_relief(&timeline, rate).err()
    }

    #[test]
    fn relief_is_claimed_only_if_it_was_measured() {
        assert_eq!(judge(Some(60.0), 58, 8.0, 1.0), None);
        assert_eq!(judge(None, 58, 8.0, 1.0), Some(Unrelieved::NoMigration));
        assert_eq!(judge(Some(80.0), 58, 8.0, 1.0), Some(Unrelieved::RecentMigration));
        assert_eq!(judge(Some(60.0), 95, 64.0, 1.0), Some(Unrelieved::ContendedNode));
        assert_eq!(judge(Some(60.0), 58, 8.0, 2.0), Some(Unrelieved::SlowClients));
        assert_eq!(judge(Some(60.0), 58, 64.0, 1.0), Some(Unrelieved::HighLatency));
    }
}
