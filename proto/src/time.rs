//! Converts between the model's times, which are numbers, and protobuf's `Timestamp` and
//! `Duration`. Zero stands for a field that is not set. Negative values become zero, and huge ones
//! saturate.

use prost_types::{Duration, Timestamp};

/// The end of year 9999, which is the latest valid `Timestamp`, and the limit of a `Duration` too.
const SECONDS_MAX: u64 = 253_402_300_799;

/// An optional `Timestamp`, measured from the Unix epoch, or an optional `Duration`.
pub trait WireTime: Sized {
    fn from_us(us: u64) -> Self;

    fn us(&self) -> u64;

    fn from_ms(ms: u64) -> Self {
        Self::from_us(ms.saturating_mul(1000))
    }

    fn ms(&self) -> u64 {
        self.us() / 1000
    }
}

/// Converts milliseconds to a `Timestamp` or `Duration` field.
pub fn from_ms<T: WireTime>(ms: u64) -> T {
    T::from_ms(ms)
}

/// Converts microseconds to a `Timestamp` or `Duration` field.
pub fn from_us<T: WireTime>(us: u64) -> T {
    T::from_us(us)
}

/// Converts a duration to a `Duration` field that is set even if it is zero.
pub fn duration(duration: std::time::Duration) -> Option<Duration> {
    let us = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
    Some(from_us::<Option<Duration>>(us).unwrap_or_default())
}

macro_rules! wire_time {
    ($($type:ident),+) => {$(
        impl WireTime for Option<$type> {
            fn from_us(us: u64) -> Self {
                let seconds = (us / 1_000_000).min(SECONDS_MAX).cast_signed();
                let nanos = i32::try_from(us % 1_000_000 * 1000).unwrap_or_default();
                (us > 0).then_some($type { seconds, nanos })
            }

            fn us(&self) -> u64 {
                let $type { seconds, nanos } = self.unwrap_or_default();
                let seconds = u64::try_from(seconds).unwrap_or_default();
                seconds
                    .saturating_mul(1_000_000)
                    .saturating_add(u64::try_from(nanos / 1000).unwrap_or_default())
            }
        }
    )+};
}
wire_time!(Timestamp, Duration);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_round_trip_and_saturate() {
        for us in [0, 1, 999_999, 1_766_289_600_123_456] {
            assert_eq!(from_us::<Option<Timestamp>>(us).us(), us);
        }

        assert_eq!(from_ms::<Option<Duration>>(0), None);
        assert_eq!(duration(std::time::Duration::ZERO), Some(Duration::default()));
        assert_eq!(from_ms::<Option<Timestamp>>(u64::MAX).ms() / 1000, SECONDS_MAX);
        assert_eq!(Some(Duration { seconds: -5, nanos: -1 }).us(), 0);

        assert_eq!(Some(Duration { seconds: i64::MAX, nanos: 0 }).us(), u64::MAX);
    }
}
