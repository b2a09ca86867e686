//! The wall clock, and the time since boot, by which task leases expire.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};

/// The wall-clock time since the Unix epoch. It may jump.
pub fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub fn unix_ms() -> u64 {
    u64::try_from(unix_time().as_millis()).unwrap_or(u64::MAX)
}

pub fn unix_us() -> u64 {
    u64::try_from(unix_time().as_micros()).unwrap_or(u64::MAX)
}

/// Milliseconds since boot, including suspend (`CLOCK_BOOTTIME`). Task leases (the time-limited
/// right to run a task) use this clock, because it never jumps.
pub fn boot_ms() -> u64 {
    // The call only fails for clocks that the kernel lacks, and Linux has had this one since
    // 2.6.39.
    let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from);
    u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)
}
