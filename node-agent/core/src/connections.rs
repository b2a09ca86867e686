//! Decides how many parallel connections a transfer between nodes uses: adds connections while
//! throughput improves.
//!
//! Each connection is limited by one encrypting thread, one decrypting thread and one window of
//! data in flight. Another connection helps only if the link can carry more than that.

use std::time::Duration;

use crate::rate::rate;

/// Minimum size of a meaningful throughput sample. Half a second at 1 Gbit/s, so that socket
/// buffers and TCP's slow start don't distort it.
const SAMPLE_BYTES: u64 = 64 << 20;
/// Throughput that a transfer must reach after adding a connection, in percent of the previous
/// throughput, before it opens another. A smaller gain could be noise.
const MIN_SPEEDUP_PERCENT: u64 = 120;
/// Default limit on a transfer's parallel connections. The default is further capped at one
/// connection per `CPUS_PER_CONNECTION` CPUs. More might fill a faster link, but each takes memory
/// and CPU time from tasks.
const DEFAULT_MAX_CONNECTIONS: u32 = 4;
/// Each connection can keep a CPU busy, so this leaves half of them to tasks.
const CPUS_PER_CONNECTION: u32 = 2;

/// Decides when a transfer between nodes opens another parallel connection.
#[derive(Debug, Clone)]
pub struct ConnectionScaler {
    open: u32,
    max: u32,
    /// Throughput before the latest connection was opened, in bytes per second.
    previous_rate: Option<u64>,
    sample_bytes: u64,
    sample_duration: Duration,
}

impl ConnectionScaler {
    /// Starts a transfer with one connection. `configured` is the maximum number of connections
    /// from the node's configuration. A rate-limited transfer never uses more than one.
    pub fn new(cpus: u32, configured: Option<u32>, is_limited: bool) -> ConnectionScaler {
        let most =
            configured.unwrap_or((cpus / CPUS_PER_CONNECTION).clamp(1, DEFAULT_MAX_CONNECTIONS));
        ConnectionScaler {
            open: 1,
            max: if is_limited { 1 } else { most },
            previous_rate: None,
            sample_bytes: 0,
            sample_duration: Duration::ZERO,
        }
    }

    /// Records that all open connections together sent `bytes` in `took`. Returns whether to open
    /// another connection.
    pub fn record_sent(&mut self, bytes: u64, took: Duration) -> bool {
        self.sample_bytes = self.sample_bytes.saturating_add(bytes);
        self.sample_duration = self.sample_duration.saturating_add(took);
        if self.open >= self.max || self.sample_bytes < SAMPLE_BYTES {
            return false;
        }

        let rate = rate(self.sample_bytes, self.sample_duration);
        self.sample_bytes = 0;
        self.sample_duration = Duration::ZERO;

        // If the last added connection didn't help enough, the link is full: stop adding for good.
        let has_sped_up = self
            .previous_rate
            .is_none_or(|before| rate >= before.saturating_mul(MIN_SPEEDUP_PERCENT) / 100);
        if !has_sped_up {
            self.max = self.open;
            return false;
        }

        self.previous_rate = Some(rate);
        self.open += 1;
        true
    }

    /// Records that the latest connection failed to open. No further connections are attempted.
    pub fn record_open_failure(&mut self) {
        self.open -= 1;
        self.max = self.open;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the final connection count, given the MB/s of one connection (`each`) and of the
    /// link.
    fn check(mut connections: ConnectionScaler, each: u64, link: u64, expected: u32) {
        for _ in 0..100 {
            let rate = (each * u64::from(connections.open)).min(link);
            let _opened = connections.record_sent(rate * 100_000, Duration::from_millis(100));
        }
        assert_eq!(connections.open, expected, "{each} MB/s per connection, {link} MB/s in total");
    }

    #[test]
    fn adds_connections_while_throughput_improves() {
        let of = |cpus, configured, limited| ConnectionScaler::new(cpus, configured, limited);
        // The first connection that brings no gain stays open, and is the last one opened.
        check(of(16, None, false), 600, 1_200, 3);
        check(of(16, None, false), 600, 10_000, 4);
        check(of(16, None, false), 600, 118, 2);
        check(of(2, None, false), 600, 10_000, 1);
        check(of(2, Some(3), false), 600, 10_000, 3);
        check(of(16, None, true), 600, 10_000, 1);

        check(of(16, Some(1), false), 600, 10_000, 1);
    }

    #[test]
    fn stops_scaling_after_open_failure() {
        let mut connections = ConnectionScaler::new(16, None, false);
        assert!(connections.record_sent(SAMPLE_BYTES, Duration::from_millis(100)));
        connections.record_open_failure();
        assert!(!connections.record_sent(SAMPLE_BYTES, Duration::from_millis(100)));
    }

    #[test]
    fn ignores_small_samples() {
        assert!(
            !ConnectionScaler::new(16, None, false)
                .record_sent(SAMPLE_BYTES - 1, Duration::from_millis(1))
        );
    }
}
