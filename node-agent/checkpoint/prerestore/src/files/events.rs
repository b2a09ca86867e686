//! eventfd(2), signalfd(2) and timerfd_create(2).

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime};

use checkpoint_process::kernel::{KernelStruct, read_kernel};
use checkpoint_process::sys::timer;
use serde::{Deserialize, Serialize};

use super::read::RawFile;
use crate::container::words;
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};
use crate::timers::{CLOCKS, Clocks, is_armed, itimerspec};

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
    value: Duration,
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

    pub(super) fn create(&self, fd: i32, script: &mut Script) -> Result<()> {
        match self {
            Self::Counter { count, flags } => {
                call!(script, eventfd2(0, flags & libc::EFD_SEMAPHORE)).returning(fd);
                call!(script, write(fd, [*count], size_of::<u64>()));
            }
            Self::Signals { mask } => {
                call!(script, signalfd4(-1, [*mask], size_of::<u64>(), 0)).returning(fd)
            }
            Self::Timer(timer) => timer.create(fd, script)?,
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
        let left =
            Duration::from_secs(seconds.unsigned_abs()) + Duration::from_nanos(nanoseconds.unsigned_abs());

        let clock = after.get("clockid")?;
        require(CLOCKS.contains(&clock), Unsupported::Timer)?;
        let flags = after.get("settime_flags")?;
        let interval = Duration::from_nanos(after.get("tintv")?);

        let mut value = next_expiry(&before, &after, left, interval)?;
        if !value.is_zero() && flags & libc::TFD_TIMER_ABSTIME != 0 {
            value += now(clock, raw.process.pid)?;
        }
        Ok(Self { clock, flags, interval, value, ticks: after.get("ticks")? })
    }

    fn create(&self, fd: i32, script: &mut Script) -> Result<()> {
        const TFD_IOC_SET_TICKS: u32 = 0x4008_5400;
        let Self { clock, flags, interval, value, ticks } = *self;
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
