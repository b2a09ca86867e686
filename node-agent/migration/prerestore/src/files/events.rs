//! eventfd(2), signalfd(2) and timerfd_create(2).

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime};

use dray_process::kernel::timers::{CLOCKS, is_armed};
use dray_process::kernel::{KernelStruct, read_kernel};
use dray_process::sys::timer;
use serde::{Deserialize, Serialize};

use super::survey::RawFile;
use crate::container::words;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};
use crate::timers::{Clocks, itimerspec};

#[derive(Debug, Clone, Copy)]
pub(super) enum EventKind {
    Counter,
    Signals,
    Timer,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum EventFile {
    Counter { count: u64, flags: i32 },
    Signals { mask: u64 },
    Timer(Timer),
}

/// The arguments of timerfd_settime(2), and the expiries that are unread.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Timer {
    clock: i32,
    flags: i32,
    interval: Duration,
    /// On the timer's clock if it is absolute, and otherwise on the monotonic one.
    deadline: Option<Duration>,
    ticks: u64,
}

impl EventFile {
    pub(super) fn read(kind: EventKind, raw: &RawFile<'_>) -> Result<Self> {
        Ok(match kind {
            EventKind::Counter => {
                let counter = raw.file.follow("private_data", "eventfd_ctx")?;
                Self::Counter { count: counter.get("count")?, flags: counter.get("flags")? }
            }
            // The kernel keeps nothing but the signals that aren't wanted.
            EventKind::Signals => {
                Self::Signals { mask: !words(&read_kernel(raw.file.get("private_data")?, 8)?)[0] }
            }
            EventKind::Timer => Self::Timer(Timer::read(raw)?),
        })
    }

    pub(super) fn create(&self, fd: i32, now: Clocks, script: &mut Script) -> Result<()> {
        match self {
            Self::Counter { count, flags } => {
                call!(script, eventfd2(0, flags & libc::EFD_SEMAPHORE)).returning(fd);
                call!(script, write(fd, [*count], size_of::<u64>()));
            }
            Self::Signals { mask } => {
                call!(script, signalfd4(-1, [*mask], size_of::<u64>(), 0)).returning(fd)
            }
            Self::Timer(timer) => timer.create(fd, now, script)?,
        }
        Ok(())
    }
}

impl Timer {
    fn read(raw: &RawFile<'_>) -> Result<Self> {
        let context = || raw.file.follow("private_data", "timerfd_ctx");

        // The timer may expire at any moment, and its tick must be counted exactly once.
        let before = context()?;
        let [_, [seconds, nanoseconds]] = timer::get(raw.duplicate()?.as_fd())?;
        let after = context()?;
        let left = Duration::from_secs(seconds.unsigned_abs())
            + Duration::from_nanos(nanoseconds.unsigned_abs());

        let clock = after.get("clockid")?;
        require(CLOCKS.contains(&clock), Unsupported::Timer)?;
        let flags = after.get("settime_flags")?;
        let interval = Duration::from_nanos(after.get("tintv")?);

        let left = next_expiry(&before, &after, left, interval)?;
        let base = if flags & libc::TFD_TIMER_ABSTIME == 0 { libc::CLOCK_MONOTONIC } else { clock };
        let deadline = if left.is_zero() { None } else { Some(now(base, raw.process.pid)? + left) };
        Ok(Self { clock, flags, interval, deadline, ticks: after.get("ticks")? })
    }

    /// Returns the value for timerfd_settime(2), and the expiries up to `now`.
    fn setting(&self, now: Duration) -> (Duration, u64) {
        let Some(deadline) = self.deadline else { return (Duration::ZERO, self.ticks) };
        if self.flags & libc::TFD_TIMER_ABSTIME != 0 {
            return (deadline, self.ticks);
        }
        let Some(overdue) = now.checked_sub(deadline) else {
            return (deadline.saturating_sub(now), self.ticks);
        };

        let [overdue_ns, interval_ns] =
            [overdue, self.interval].map(|time| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
        let missed = 1 + overdue_ns.checked_div(interval_ns).unwrap_or(0);
        let left_ns = interval_ns - overdue_ns.checked_rem(interval_ns).unwrap_or(0);
        (Duration::from_nanos(left_ns), self.ticks.saturating_add(missed))
    }

    fn create(&self, fd: i32, now: Clocks, script: &mut Script) -> Result<()> {
        const TFD_IOC_SET_TICKS: u32 = 0x4008_5400;
        let Self { clock, flags, interval, .. } = *self;
        let (value, ticks) = self.setting(now.monotonic());
        require(CLOCKS.contains(&clock), Error::Invalid("clock"))?;

        call!(script, timerfd_create(clock, 0)).returning(fd);
        call!(script, timerfd_settime(fd, flags, itimerspec(interval, value), 0));
        if ticks > 0 {
            call!(script, ioctl(fd, TFD_IOC_SET_TICKS, [ticks]));
        }
        Ok(())
    }
}

/// Returns the time until the first expiry that `after` hasn't counted, or zero if there is none.
fn next_expiry(
    before: &KernelStruct,
    after: &KernelStruct,
    left: Duration,
    interval: Duration,
) -> io::Result<Duration> {
    Ok(if after.is_set("expired")? {
        interval
    } else if is_armed(before, "t.tmr")? || before.is_set("expired")? {
        left.max(Duration::from_nanos(1))
    } else {
        left
    })
}

fn now(clock: i32, pid: i32) -> io::Result<Duration> {
    match clock {
        libc::CLOCK_MONOTONIC => Ok(Clocks::of(pid)?.monotonic()),
        libc::CLOCK_BOOTTIME => Ok(Duration::from_nanos(Clocks::of(pid)?.boot_ns.unsigned_abs())),
        _ => SystemTime::UNIX_EPOCH.elapsed().map_err(io::Error::other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_timer_counts_the_freeze() {
        let ms = Duration::from_millis;
        for (interval, now, left, ticks) in
            [(0, 20, 70, 2), (0, 90, 0, 3), (10, 90, 10, 3), (10, 194, 6, 13)]
        {
            let timer = Timer {
                clock: 0,
                flags: 0,
                interval: ms(interval),
                deadline: Some(ms(90)),
                ticks: 2,
            };

            assert_eq!(timer.setting(ms(now)), (ms(left), ticks));
        }
    }
}
