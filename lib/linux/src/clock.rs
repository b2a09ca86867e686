//! The time since boot, by which task leases expire.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// Milliseconds since boot, including suspend (`CLOCK_BOOTTIME`). Task leases (the time-limited
/// right to run a task) use this clock, because it never jumps.
pub fn boot_ms() -> u64 {
    // The call only fails for clocks that the kernel lacks, and Linux has had this one since
    // 2.6.39.
    let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from);
    u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)
}
