//! Checks that clocks never go backwards and that timers expire on time.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::{KernelObject, sys};

/// A timer duration long enough that it never expires during a test.
const LONG_TIMER: Duration = Duration::from_secs(36_000);
/// Maximum accumulated timer drift. Timers pause during a restore but clocks don't, so each
/// migration adds drift.
const MAX_DRIFT: Duration = Duration::from_secs(60);
const TIMER_PERIOD: Duration = Duration::from_millis(10);
/// Tolerance for the delay between reading two clocks.
const CLOCK_READ_TOLERANCE: Duration = Duration::from_millis(50);

/// A clock that counts from boot (`CLOCK_MONOTONIC` or `CLOCK_BOOTTIME`).
pub(crate) struct Clock {
    clock: libc::clockid_t,
    last: Duration,
    wall: Duration,
    longest: Duration,
}

impl Clock {
    pub(crate) fn new(clock: libc::clockid_t) -> Result<Clock> {
        let wall = sys::now(libc::CLOCK_REALTIME)?;
        Ok(Clock { clock, last: sys::now(clock)?, wall, longest: Duration::ZERO })
    }
}

impl KernelObject for Clock {
    /// Checks that the clock never goes backwards and advances no more than the wall clock.
    fn check(&mut self) -> Result<()> {
        let (now, wall) = (sys::now(self.clock)?, sys::now(libc::CLOCK_REALTIME)?);
        let last = self.last;
        let before = self.wall;
        self.last = now;
        self.wall = wall;
        ensure!(now >= last, "clock went backwards from {last:?} to {now:?}");
        self.longest = self.longest.max(now - last);

        let passed = wall.saturating_sub(before);
        ensure!(
            now - last <= passed + CLOCK_READ_TOLERANCE,
            "clock jumped by {:?} in {passed:?} of wall time",
            now - last
        );

        Ok(())
    }

    fn stat(&self) -> Option<String> {
        Some(format!("longest step {:?}", self.longest))
    }
}

/// The kernel API behind a timer.
enum TimerKind {
    Posix(libc::timer_t),
    Interval,
    Descriptor(OwnedFd),
}

/// A timer that is far from expiring.
pub(crate) struct LongTimer {
    kind: TimerKind,
    began: Duration,
    drift: Duration,
}

impl LongTimer {
    /// Creates a POSIX timer with `timer_create`.
    pub(crate) fn posix() -> Result<LongTimer> {
        LongTimer::new(TimerKind::Posix(sys::posix_timer(libc::SIGUSR2, LONG_TIMER)?))
    }

    /// Creates an interval timer with `setitimer`.
    pub(crate) fn interval() -> Result<LongTimer> {
        sys::set_interval_timer(LONG_TIMER)?;
        LongTimer::new(TimerKind::Interval)
    }

    /// Creates a timer with `timerfd_create`.
    pub(crate) fn descriptor() -> Result<LongTimer> {
        LongTimer::new(TimerKind::Descriptor(sys::timerfd(LONG_TIMER, Duration::ZERO)?))
    }

    fn new(kind: TimerKind) -> Result<LongTimer> {
        Ok(LongTimer { kind, began: sys::now(libc::CLOCK_MONOTONIC)?, drift: Duration::ZERO })
    }
}

impl KernelObject for LongTimer {
    /// Checks that the remaining and elapsed time add up to the timer's duration.
    fn check(&mut self) -> Result<()> {
        let remaining = match &self.kind {
            TimerKind::Posix(timer) => sys::posix_timer_remaining(*timer)?,
            TimerKind::Interval => sys::interval_timer_remaining()?,
            TimerKind::Descriptor(fd) => sys::timerfd_remaining(fd.as_fd())?,
        };
        let whole = remaining + sys::now(libc::CLOCK_MONOTONIC)? - self.began;
        self.drift = whole.saturating_sub(LONG_TIMER);

        ensure!(
            whole + CLOCK_READ_TOLERANCE >= LONG_TIMER,
            "timer would expire {:?} too early",
            LONG_TIMER - whole
        );
        ensure!(self.drift <= MAX_DRIFT, "timer would expire {:?} too late", self.drift);

        Ok(())
    }

    fn stat(&self) -> Option<String> {
        Some(format!("{:?} late", self.drift))
    }
}

/// A timerfd that expires 100 times per second. No expiration may be lost.
pub(crate) struct PeriodicTimer {
    timer: File,
    began: Duration,
    expirations: u64,
}

impl PeriodicTimer {
    pub(crate) fn new() -> Result<PeriodicTimer> {
        let timer = sys::timerfd(TIMER_PERIOD, TIMER_PERIOD)?.into();
        Ok(PeriodicTimer { timer, began: sys::now(libc::CLOCK_MONOTONIC)?, expirations: 0 })
    }
}

impl KernelObject for PeriodicTimer {
    fn check(&mut self) -> Result<()> {
        let mut count = [0; 8];
        match self.timer.read_exact(&mut count) {
            Ok(()) => self.expirations += u64::from_ne_bytes(count),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }

        let passed = sys::now(libc::CLOCK_MONOTONIC)? - self.began;
        let counted = TIMER_PERIOD * u32::try_from(self.expirations)?;
        ensure!(counted <= passed, "too many timer expirations: {counted:?} worth in {passed:?}");
        ensure!(
            passed - counted <= MAX_DRIFT,
            "too few timer expirations: {counted:?} worth in {passed:?}"
        );

        Ok(())
    }
}
