//! Bandwidth limiting with a token bucket. The caller supplies the current time.
//!
//! The bucket tracks when the network link is next free (the *theoretical arrival time* of ITU-T
//! I.371's generic cell rate algorithm), so it needs no timer.

/// Maximum burst after an idle period, in µs of sending at the full rate. Enough to make up for a
/// late wake-up, but too short to crowd out other traffic.
const BURST_US: u64 = 20_000;

/// A single bandwidth limit. To enforce several limits together, call `take` on each of them.
#[derive(Debug, Clone, Default)]
pub struct RateLimiter {
    /// Bytes per second, or `None` for unlimited.
    rate: Option<u64>,
    /// When all bytes reserved so far will have been sent, in µs.
    free_at_us: u64,
}

impl RateLimiter {
    /// Creates a limit of `rate` bytes per second. `None` or zero means unlimited.
    pub fn new(rate: Option<u64>) -> RateLimiter {
        RateLimiter { rate: rate.filter(|rate| *rate > 0), free_at_us: 0 }
    }

    /// Reserves `bytes` and returns how many µs to wait before sending them.
    pub fn take(&mut self, bytes: u64, now_us: u64) -> u64 {
        let Some(rate) = self.rate else { return 0 };
        let begins_us = self.free_at_us.max(now_us.saturating_sub(BURST_US));
        let takes_us = u128::from(bytes) * 1_000_000 / u128::from(rate);
        self.free_at_us = begins_us.saturating_add(u64::try_from(takes_us).unwrap_or(u64::MAX));
        begins_us.saturating_sub(now_us)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn allows_burst_then_limits_rate() {
        let mut pace = RateLimiter::new(Some(1_000_000));
        // 10 kB take 10 ms, and the burst covers the first 20 ms.
        let waits: Vec<u64> = (0..5).map(|_| pace.take(10_000, 1_000_000)).collect();
        assert_eq!(waits, [0, 0, 0, 10_000, 20_000]);
        assert_eq!(pace.take(10_000, 2_000_000), 0);
    }

    #[test]
    fn no_limit_never_waits() {
        let mut pace = RateLimiter::new(None);
        assert_eq!(pace.take(u64::MAX, 0), 0);
        assert_eq!(RateLimiter::new(Some(0)).take(u64::MAX, 0), 0);
    }

    proptest! {
        #[test]
        fn never_exceeds_rate_plus_burst(
            rate in 1_000..1_000_000_000_u64,
            chunks in proptest::collection::vec((1..1_048_576_u64, 0..50_000_u64), 1..200),
        ) {
            let mut pace = RateLimiter::new(Some(rate));
            let (mut now, mut sent) = (1_000_000_u64, Vec::new());
            for (bytes, later) in chunks {
                now += later;
                now += pace.take(bytes, now);
                sent.push((now, bytes));
            }
            let (first, last) = (sent[0].0, sent[sent.len() - 1].0);
            // The last chunk is still in flight at its own timestamp.
            let before_last: u64 = sent[..sent.len() - 1].iter().map(|(_, bytes)| bytes).sum();
            let allowed = u128::from(rate) * u128::from(last - first + BURST_US) / 1_000_000
                + sent.len() as u128 * u128::from(rate / 1_000_000 + 1);
            prop_assert!(u128::from(before_last) <= allowed, "{before_last} > {allowed}");
        }
    }
}
