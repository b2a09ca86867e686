//! The clock that a leader uses for planning and for command timestamps.
//!
//! Deadlines are based on the timestamps in the Raft log (the log's clock), which never go back. If
//! a leader checked them against a wall clock that had been set back, none would expire until that
//! clock caught up. So the leader counts on from the latest time it knows, using the monotonic
//! clock.

/// A Unix time source that never goes back or stops, even if the wall clock does.
#[derive(Debug, Default)]
pub struct Clock {
    /// Offset of this clock from the monotonic clock. Never decreases.
    offset_ms: u64,
}

impl Clock {
    /// Returns the current time in Unix milliseconds, given the machine's wall clock (`wall_ms`),
    /// its monotonic clock (`monotonic_ms`) and the latest timestamp in the Raft log (`logged_ms`,
    /// see [`crate::State::clock_ms`]).
    pub fn now_ms(&mut self, wall_ms: u64, monotonic_ms: u64, logged_ms: u64) -> u64 {
        self.offset_ms = self.offset_ms.max(wall_ms.max(logged_ms).saturating_sub(monotonic_ms));
        monotonic_ms + self.offset_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_goes_back_or_stops() {
        let mut clock = Clock::default();
        for (wall_ms, run_ms, logged_ms, now_ms) in [
            (1_000, 5, 0, 1_000),
            (1_010, 15, 1_000, 1_010),
            // The wall clock is set back, but time keeps advancing.
            (400, 20, 1_010, 1_015),
            (500, 120, 1_015, 1_115),
            // The wall clock is corrected, then set forward.
            (1_120, 125, 1_115, 1_120),
            (9_000, 130, 1_120, 9_000),
            // Another leader's clock was further ahead.
            (9_010, 140, 20_000, 20_000),
            (9_020, 150, 20_000, 20_010),
        ] {
            assert_eq!(clock.now_ms(wall_ms, run_ms, logged_ms), now_ms);
        }
    }
}
