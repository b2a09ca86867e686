//! Clocks (time_namespaces(7)) and the timers that send signals (setitimer(2), timer_create(2)).
//!
//! The copy's clocks are set once, before it has a second thread, and run on through the freeze.

mod posix;

use std::io;
use std::time::Duration;

use dray_linux::clock::{ClockOffsets, SECOND_NS};
use dray_process::kernel::timers::is_armed;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

pub(crate) use self::posix::PosixTimers;
use crate::container::Process;
use crate::error::{Result, Unsupported, require};
use crate::script::{SCRATCH_FD, Script, call};

/// Readings of the two clocks that a time namespace shifts, or their offsets.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Clocks {
    pub(crate) monotonic_ns: i64,
    pub(crate) boot_ns: i64,
}

/// An armed `ITIMER_REAL`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IntervalTimer {
    /// On the container's monotonic clock.
    deadline: Duration,
    interval: Duration,
}

impl Clocks {
    /// Reads the clocks of the kernel itself.
    pub(crate) fn of_host() -> io::Result<Self> {
        let offsets = ClockOffsets::of(std::process::id().cast_signed())?;
        Ok(Self {
            monotonic_ns: now_ns(ClockId::Monotonic).saturating_sub(offsets.monotonic_ns),
            boot_ns: now_ns(ClockId::Boottime).saturating_sub(offsets.boot_ns),
        })
    }

    /// Reads the clocks as a process sees them.
    pub(crate) fn of(pid: i32) -> io::Result<Self> {
        let offsets = ClockOffsets::of(pid)?;
        let host = Self::of_host()?;
        Ok(Self {
            monotonic_ns: host.monotonic_ns + offsets.monotonic_ns,
            boot_ns: host.boot_ns + offsets.boot_ns,
        })
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        Self {
            monotonic_ns: self.monotonic_ns.saturating_sub(other.monotonic_ns),
            boot_ns: self.boot_ns.saturating_sub(other.boot_ns),
        }
    }

    pub(crate) fn monotonic(self) -> Duration {
        Duration::from_nanos(self.monotonic_ns.unsigned_abs())
    }

    /// Returns how long it takes until neither clock is behind `other`.
    pub(crate) fn time_until(self, other: Self) -> Duration {
        let lag = other.minus(self);
        Duration::from_nanos(lag.monotonic_ns.max(lag.boot_ns).try_into().unwrap_or(0))
    }

    /// Moves a process into a new time namespace with these offsets.
    pub(crate) fn enter(self, script: &mut Script) {
        let line = |name, ns: i64| {
            format!("{name} {} {}\n", ns.div_euclid(SECOND_NS), ns.rem_euclid(SECOND_NS))
        };
        let offsets = line("monotonic", self.monotonic_ns) + &line("boottime", self.boot_ns);

        call!(script, unshare(libc::CLONE_NEWTIME));
        script.write_file(c"/proc/self/timens_offsets", &offsets);
        call!(script, open(c"/proc/self/ns/time_for_children", libc::O_RDONLY))
            .returning(SCRATCH_FD);
        call!(script, setns(SCRATCH_FD, libc::CLONE_NEWTIME));
        call!(script, close(SCRATCH_FD));
    }
}

impl IntervalTimer {
    /// The pending signals must be read later, or an expiry could be missed.
    pub(crate) fn read(Process { pid, signal_struct, .. }: &Process) -> Result<Option<Self>> {
        require(signal_struct.bytes("it")?.iter().all(|byte| *byte == 0), Unsupported::Timer)?;

        let interval = Duration::from_nanos(signal_struct.get("it_real_incr")?);
        let deadline = if is_armed(signal_struct, "real_timer")? {
            let on_host: u64 = signal_struct.get("real_timer._softexpires")?;
            Duration::from_nanos(
                on_host.saturating_add_signed(ClockOffsets::of(*pid)?.monotonic_ns),
            )
        } else if interval.is_zero() {
            return Ok(None);
        } else {
            // A periodic timer rests while its signal is pending.
            Clocks::of(*pid)?.monotonic() + interval
        };
        Ok(Some(Self { deadline, interval }))
    }

    pub(crate) fn restore(&self, now: Clocks, script: &mut Script) {
        let Self { deadline, interval } = self;
        // Zero would disarm the timer.
        let left =
            deadline.saturating_sub(now.monotonic()).saturating_add(Duration::from_micros(1));
        let itimerval = [
            interval.as_secs(),
            interval.subsec_micros().into(),
            left.as_secs(),
            left.subsec_micros().into(),
        ];
        call!(script, setitimer(libc::ITIMER_REAL, itimerval, 0));
    }
}

/// Returns a `struct itimerspec`.
pub(crate) fn itimerspec(interval: Duration, value: Duration) -> [u64; 4] {
    [
        interval.as_secs(),
        interval.subsec_nanos().into(),
        value.as_secs(),
        value.subsec_nanos().into(),
    ]
}

fn now_ns(clock: ClockId) -> i64 {
    let now = clock_gettime(clock);
    now.tv_sec * SECOND_NS + now.tv_nsec
}
