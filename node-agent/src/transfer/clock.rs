//! Wall-clock time, and a stopwatch for the steps of a migration.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use dray_host::clock::unix_us;
use dray_model::migration::{MigrationStep, Side};

/// Times the consecutive steps of one side (source or target) of a migration.
#[derive(Debug)]
pub(crate) struct Stopwatch {
    side: Side,
    pub(crate) steps: Vec<MigrationStep>,
    lap_start_us: u64,
    lap_start: Instant,
}

impl Stopwatch {
    pub(crate) fn start(side: Side) -> Stopwatch {
        Stopwatch { side, steps: Vec::new(), lap_start_us: unix_us(), lap_start: Instant::now() }
    }

    /// Records the duration of the current migration step under `name` and starts timing the next
    /// one.
    pub(crate) fn lap(&mut self, name: &str) {
        self.steps.push(step(self.side, name, self.lap_start_us, self.lap_start.elapsed()));
        self.lap_start_us = unix_us();
        self.lap_start = Instant::now();
    }

    /// Splits the final `took_us` microseconds off the last recorded step into a separate step.
    pub(crate) fn split_off_last_step(&mut self, name: &str, took_us: u64) {
        let Some(last) = self.steps.last_mut() else { return };
        last.took_us = last.took_us.saturating_sub(took_us);
        let started_us = last.started_us + last.took_us;
        self.steps.push(MigrationStep { side: self.side, name: name.into(), started_us, took_us });
    }
}

pub(crate) fn step(side: Side, name: &str, started_us: u64, took: Duration) -> MigrationStep {
    MigrationStep { side, name: name.into(), started_us, took_us: micros(took) }
}

/// A duration in whole microseconds. Saturates.
pub(crate) fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Estimates how far a peer's clock is ahead, from the time that it gave in answer to a request.
/// Clocks that may agree are taken to, because NTP is more exact than one round trip.
pub(crate) fn offset_us(peer_us: u64, round_trip_us: RangeInclusive<u64>) -> i64 {
    if round_trip_us.contains(&peer_us) {
        return 0;
    }
    peer_us.wrapping_sub(*round_trip_us.end()).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offset_is_zero_unless_the_clocks_must_differ() {
        assert_eq!([905, 1910, 10].map(|peer_us| offset_us(peer_us, 900..=910)), [0, 1000, -900]);
    }
}
