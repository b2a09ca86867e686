//! Conversions between bytes, durations and rates. Results saturate, and a zero divisor is treated
//! as the smallest nonzero value.

use std::time::Duration;

/// Returns the rate in bytes per second.
pub fn rate(bytes: u64, took: Duration) -> u64 {
    let rate = u128::from(bytes) * 1_000_000 / took.as_micros().max(1);
    u64::try_from(rate).unwrap_or(u64::MAX)
}

/// Returns the time needed to transfer `bytes` at `rate` bytes per second.
pub fn transfer_time(bytes: u64, rate: u64) -> Duration {
    let us = u128::from(bytes) * 1_000_000 / u128::from(rate.max(1));
    Duration::from_micros(u64::try_from(us).unwrap_or(u64::MAX))
}

/// Returns the number of bytes transferred in the given time at `rate` bytes per second.
pub fn bytes(rate: u64, during: Duration) -> u64 {
    u64::try_from(u128::from(rate) * during.as_micros() / 1_000_000).unwrap_or(u64::MAX)
}
