//! The time since boot, by which task leases expire, and the offsets of time namespaces.

use std::time::Duration;
use std::{fs, io};

use nix::time::{ClockId, clock_gettime};

/// Nanoseconds per second.
pub const SECOND_NS: i64 = 1_000_000_000;

/// What a time namespace adds to the kernel's clocks (time_namespaces(7)).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClockOffsets {
    /// The offset of `CLOCK_MONOTONIC`.
    pub monotonic_ns: i64,
    /// The offset of `CLOCK_BOOTTIME`.
    pub boot_ns: i64,
}

impl ClockOffsets {
    /// Reads the offsets of a process's time namespace.
    ///
    /// # Errors
    /// Fails if the process has exited, or the kernel has no time namespaces.
    pub fn of(pid: i32) -> io::Result<Self> {
        let text = fs::read_to_string(format!("/proc/{pid}/timens_offsets"))?;
        Self::parse(&text).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    fn parse(text: &str) -> Option<Self> {
        let numbers: Vec<i64> = text.split_ascii_whitespace().flat_map(str::parse).collect();
        let [monotonic_s, monotonic_ns, boot_s, boot_ns] = numbers[..] else {
            return None;
        };

        Some(Self {
            monotonic_ns: monotonic_s.saturating_mul(SECOND_NS).saturating_add(monotonic_ns),
            boot_ns: boot_s.saturating_mul(SECOND_NS).saturating_add(boot_ns),
        })
    }
}

/// Milliseconds since boot, including suspend (`CLOCK_BOOTTIME`). Task leases (the time-limited
/// right to run a task) use this clock, because it never jumps.
pub fn boot_ms() -> u64 {
    // The call only fails for clocks that the kernel lacks, and Linux has had this one since
    // 2.6.39.
    let uptime = clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from);
    u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_negative_and_positive_offsets() {
        let offsets = ClockOffsets::parse("monotonic  -2  500000000\nboottime  3  7\n");
        let expected = ClockOffsets { monotonic_ns: -1_500_000_000, boot_ns: 3_000_000_007 };
        assert_eq!(offsets, Some(expected));
        assert_eq!(ClockOffsets::parse("monotonic 0 0\n"), None);
    }
}
