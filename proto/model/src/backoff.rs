//! Delays between retries that grow with each failure.

use std::time::Duration;

/// A schedule of growing delays. The caller counts the failures, and sleeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    growth: Growth,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Growth {
    Linear,
    Exponential { factor: u32 },
}

impl Backoff {
    /// Delays that start at `first`, and double up to `max`.
    pub const fn doubling(first: Duration, max: Duration) -> Backoff {
        Backoff::exponential(first, 2, max)
    }

    /// Delays that start at `first`, and are multiplied by `factor` up to `max`.
    pub const fn exponential(first: Duration, factor: u32, max: Duration) -> Backoff {
        Backoff { first, max, growth: Growth::Exponential { factor } }
    }

    /// Delays that start at `step`, and grow by `step` up to `max`.
    pub const fn linear(step: Duration, max: Duration) -> Backoff {
        Backoff { first: step, max, growth: Growth::Linear }
    }

    /// Returns the delay after a failure that follows `earlier_failures` others in a row.
    pub fn delay(&self, earlier_failures: u32) -> Duration {
        let multiple = match self.growth {
            Growth::Linear => earlier_failures.saturating_add(1),
            Growth::Exponential { factor } => factor.saturating_pow(earlier_failures),
        };
        self.first.saturating_mul(multiple).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_grow_up_to_the_maximum() {
        let first = Duration::from_secs(2);
        let max = Duration::from_secs(20);
        for (backoff, seconds) in [
            (Backoff::doubling(first, max), [2, 4, 8, 16, 20]),
            (Backoff::exponential(first, 3, max), [2, 6, 18, 20, 20]),
            (Backoff::linear(first, max), [2, 4, 6, 8, 10]),
        ] {
            assert_eq!([0, 1, 2, 3, 4].map(|earlier| backoff.delay(earlier).as_secs()), seconds);
            assert_eq!(backoff.delay(u32::MAX), max);
        }
    }
}
