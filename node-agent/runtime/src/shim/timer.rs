//! A pollable timer based on timerfd.
//!
//! It counts time spent in suspend, so that a node waking after a lease has expired does not keep
//! running its containers.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

/// A one-shot timer whose descriptor is readable from its expiry until it is set again.
#[derive(Debug)]
pub(super) struct Timer {
    fd: OwnedFd,
}

impl AsFd for Timer {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

impl Timer {
    /// Creates a disarmed timer.
    pub(super) fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK;
        Ok(Self { fd: timerfd_create(TimerfdClockId::Boottime, flags)? })
    }

    /// Arms the timer to fire after `duration`. `None` disarms it.
    pub(super) fn set(&self, duration: Option<Duration>) -> io::Result<()> {
        self.arm(duration, TimerfdTimerFlags::empty())
    }

    /// Arms the timer to fire at an absolute time in milliseconds since boot (`CLOCK_BOOTTIME`),
    /// immediately if that is in the past. `None` disarms it.
    pub(super) fn set_until(&self, boot_ms: Option<u64>) -> io::Result<()> {
        self.arm(boot_ms.map(Duration::from_millis), TimerfdTimerFlags::ABSTIME)
    }

    fn arm(&self, duration: Option<Duration>, flags: TimerfdTimerFlags) -> io::Result<()> {
        // A zero value would disarm the timer.
        let duration = duration.map_or(Duration::ZERO, |d| d.max(Duration::from_nanos(1)));
        let seconds = i64::try_from(duration.as_secs()).unwrap_or(i64::MAX);
        let value = Timespec { tv_sec: seconds, tv_nsec: duration.subsec_nanos().into() };
        let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
        let timer = Itimerspec { it_interval: zero, it_value: value };
        timerfd_settime(&self.fd, flags, &timer)?;
        Ok(())
    }
}
