//! Checks that clocks never go backwards and that timers expire on time.

use crate::{Object, sys};
use anyhow::{Result, ensure};
use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

/// A timer duration long enough that it never expires during a test.
const LONG: Duration = Duration::from_secs(36_000);
/// Maximum accumulated timer drift. Timers pause during a restore but clocks don't, so each migration adds
/// drift.
const DRIFT: Duration = Duration::from_secs(60);
const BEAT: Duration = Duration::from_millis(10);
/// Tolerance for the delay between reading two clocks.
const CLOSE: Duration = Duration::from_millis(50);

/// A clock that counts from boot (`CLOCK_MONOTONIC` or `CLOCK_BOOTTIME`).
pub(crate) struct Clock {
    clock: libc::clockid_t,
    last: Duration,
    wall: Duration,
    longest: Duration,
}

impl Clock {
    pub(crate) fn begin(clock: libc::clockid_t) -> Result<Clock> {
        let wall = sys::now(libc::CLOCK_REALTIME)?;
        Ok(Clock { clock, last: sys::now(clock)?, wall, longest: Duration::ZERO })
    }
}

impl Object for Clock {
    /// Checks that the clock never goes backwards and advances no more than the wall clock.
    fn check(&mut self) -> Result<()> {
        let (now, wall) = (sys::now(self.clock)?, sys::now(libc::CLOCK_REALTIME)?);
        let (last, before) = (self.last, self.wall);
        self.last = now;
        self.wall = wall;
        ensure!(now >= last, "clock went backwards from {last:?} to {now:?}");
        self.longest = self.longest.max(now - last);
        let passed = wall.saturating_sub(before);
        ensure!(now - last <= passed + CLOSE, "clock jumped by {:?} in {passed:?} of wall time", now - last);
        Ok(())
    }

    fn figure(&self) -> Option<String> {
        Some(format!("longest step {:?}", self.longest))
    }
}

/// The kernel API behind a timer.
enum Kind {
    Posix(libc::timer_t),
    Interval,
    Descriptor(OwnedFd),
}

/// A timer that is far from expiring.
pub(crate) struct Remaining {
    kind: Kind,
    began: Duration,
    drift: Duration,
}

impl Remaining {
    /// Creates a POSIX timer with `timer_create`.
    pub(crate) fn posix() -> Result<Remaining> {
        Remaining::begin(Kind::Posix(sys::posix_timer(libc::SIGUSR2, LONG)?))
    }

    /// Creates an interval timer with `setitimer`.
    pub(crate) fn interval() -> Result<Remaining> {
        sys::set_interval_timer(LONG)?;
        Remaining::begin(Kind::Interval)
    }

    /// Creates a timer with `timerfd_create`.
    pub(crate) fn descriptor() -> Result<Remaining> {
        Remaining::begin(Kind::Descriptor(sys::timerfd(LONG, Duration::ZERO)?))
    }

    fn begin(kind: Kind) -> Result<Remaining> {
        Ok(Remaining { kind, began: sys::now(libc::CLOCK_MONOTONIC)?, drift: Duration::ZERO })
    }
}

impl Object for Remaining {
    /// Checks that the remaining and elapsed time add up to the timer's duration.
    fn check(&mut self) -> Result<()> {
        let remaining = match &self.kind {
            Kind::Posix(timer) => sys::posix_timer_remaining(*timer)?,
            Kind::Interval => sys::interval_timer_remaining()?,
            Kind::Descriptor(fd) => sys::timerfd_remaining(fd.as_fd())?,
        };
        let whole = remaining + sys::now(libc::CLOCK_MONOTONIC)? - self.began;
        self.drift = whole.saturating_sub(LONG);
        ensure!(whole + CLOSE >= LONG, "timer would expire {:?} too early", LONG - whole);
        ensure!(self.drift <= DRIFT, "timer would expire {:?} too late", self.drift);
        Ok(())
    }

    fn figure(&self) -> Option<String> {
        Some(format!("{:?} late", self.drift))
    }
}

/// A timerfd that expires 100 times per second. No expiration may be lost.
pub(crate) struct Beats {
    timer: File,
    began: Duration,
    beats: u64,
}

impl Beats {
    pub(crate) fn begin() -> Result<Beats> {
        let timer = sys::timerfd(BEAT, BEAT)?.into();
        Ok(Beats { timer, began: sys::now(libc::CLOCK_MONOTONIC)?, beats: 0 })
    }
}

impl Object for Beats {
    fn check(&mut self) -> Result<()> {
        let mut count = [0; 8];
        match self.timer.read_exact(&mut count) {
            Ok(()) => self.beats += u64::from_ne_bytes(count),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
        let passed = sys::now(libc::CLOCK_MONOTONIC)? - self.began;
        let counted = BEAT * u32::try_from(self.beats)?;
        ensure!(counted <= passed, "too many timer expirations: {counted:?} worth in {passed:?}");
        ensure!(passed - counted <= DRIFT, "too few timer expirations: {counted:?} worth in {passed:?}");
        Ok(())
    }
}
