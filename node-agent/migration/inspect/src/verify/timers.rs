//! Records and restores whether a timerfd is armed, and until when (timerfd_create(2)).
//!
//! The kernel reports zero time remaining both for a disarmed timer and for one with an unread
//! expiration. CRIU doesn't distinguish the two: it permanently stops a periodic timer that has an
//! unread expiration, and it fires a disarmed absolute timer. It also moves an absolute deadline
//! by up to a second, so that the timer fires early.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dray_linux::clock::{ClockOffsets, SECOND_NS};
use dray_process::kernel::timers::CLOCKS;
use dray_process::sys::timer::{self, NEVER};
use nix::time::{ClockId, clock_gettime};
use rustix::event::PollFlags;

use super::Row;
use super::container::{Container, Side};
use super::poll::events;
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot, join_values};

const REPEATING: &str = "repeating";
const DISARMED: &str = "disarmed";

/// Maximum delay between a timer's deadline and the expiration becoming readable. Far above a
/// timer's default slack of 50 µs, but the wait adds to the freeze.
const TICK_DELAY_MAX: Duration = Duration::from_millis(2);

/// A timerfd's clock, and the flags with which it was last set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct TimerSettings {
    clock: i32,
    flags: i32,
}

impl TimerSettings {
    /// Parses a timerfd's `fdinfo`.
    pub(super) fn parse(info: &str) -> Option<Self> {
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
        Some(Self {
            clock: field("clockid: ")?.parse().ok()?,
            flags: i32::from_str_radix(field("settime flags: ")?, 8).ok()?,
        })
    }
}

/// Records whether a timerfd is disarmed or repeating, and its absolute deadline, which are what
/// CRIU gets wrong. `NEVER` is the zero time: no interval, or no time left.
pub(super) fn record(
    fd: &OwnedFd,
    settings: TimerSettings,
    subject: FactSubject,
    container: &Container,
    into: &mut Snapshot,
) -> io::Result<()> {
    let [interval, time_left] = timer::get(fd.as_fd())?;
    let is_one_shot = interval == NEVER;
    let is_absolute = settings.flags & libc::TFD_TIMER_ABSTIME != 0;
    let side = container.side;
    // CRIU restores a relative one-shot timer correctly.
    if is_one_shot && !is_absolute {
        return Ok(());
    }

    // With no time left, a timer is either disarmed or expired, and only an expired one is
    // readable. It becomes readable slightly after its deadline, so wait for that.
    //
    // A one-shot timer on the target needs no wait. Mistaking it for disarmed only records a fact
    // that the source lacks, and the comparison ignores such extra facts.
    let wait = if is_one_shot && side == Side::Target { Duration::ZERO } else { TICK_DELAY_MAX };
    let is_disarmed = time_left == NEVER && events(fd.as_fd(), PollFlags::IN, wait)?.is_empty();
    if is_disarmed {
        into.record(Row::Timers, subject, Property::TimerState, DISARMED);
    } else if !is_one_shot {
        into.record(Row::Timers, subject, Property::TimerState, REPEATING);
    }

    let TimerSettings { clock, flags } = settings;
    if side == Side::Target || !is_absolute || time_left == NEVER || !CLOCKS.contains(&clock) {
        return Ok(());
    }

    // Setting the deadline would clear an unread expiration. Look for one only after reading the
    // deadline, which may already be that of the next period.
    let deadline_ns = deadline_ns(fd, clock)?;
    if events(fd.as_fd(), PollFlags::IN, Duration::ZERO)?.is_empty() {
        let lead_ns = clock_lead_ns(clock, container.pid_of(subject)?)?;
        let value = join_values([clock.into(), flags.into(), deadline_ns.saturating_add(lead_ns)]);
        into.record(Row::Timers, subject, Property::TimerDeadline, value);
    }

    Ok(())
}

/// Returns a timer's deadline on this process's `clock`. The result is never too early.
fn deadline_ns(fd: &OwnedFd, clock: i32) -> io::Result<i64> {
    let [_, [left_s, left_ns]] = timer::get(fd.as_fd())?;
    let now = clock_gettime(ClockId::from_raw(clock))?;
    let seconds = now.tv_sec().saturating_add(left_s);
    Ok(seconds.saturating_mul(SECOND_NS).saturating_add(now.tv_nsec() + left_ns))
}

/// Returns by how much a process's `clock` is ahead of this process's (time_namespaces(7)).
fn clock_lead_ns(clock: i32, pid: i32) -> io::Result<i64> {
    let theirs = ClockOffsets::of(pid)?;
    let ours = ClockOffsets::of(std::process::id().cast_signed())?;
    Ok(match clock {
        libc::CLOCK_MONOTONIC => theirs.monotonic_ns.saturating_sub(ours.monotonic_ns),
        libc::CLOCK_BOOTTIME => theirs.boot_ns.saturating_sub(ours.boot_ns),
        _ => 0,
    })
}

/// Returns whether [`reapply`] restores this recorded property: a timerfd's state or deadline.
pub(super) fn can_reapply(fact: &Fact<'_>) -> bool {
    matches!(fact.property, Property::TimerState | Property::TimerDeadline)
}

pub(super) fn reapply(fd: &OwnedFd, fact: &Fact<'_>, container: &Container) -> io::Result<()> {
    if fact.property == Property::TimerDeadline {
        // Deadlines aren't compared, so nothing else would report a failure.
        set_deadline(fd, fact, container.pid_of(fact.subject)?)
            .inspect_err(|error| tracing::warn!("failed to restore a timerfd's deadline: {error}"))
    } else {
        set_state(fd, fact)
    }
}

fn set_deadline(fd: &OwnedFd, fact: &Fact<'_>, pid: i32) -> io::Result<()> {
    let [clock, flags, deadline_ns] = fact.numbers::<i64, 3>()?;
    let clock = i32::try_from(clock).map_err(|_| fact.malformed())?;
    let flags = i32::try_from(flags).map_err(|_| fact.malformed())?;

    // Zero would disarm the timer.
    let deadline_ns = deadline_ns.saturating_sub(clock_lead_ns(clock, pid)?).max(1);
    let [interval, _] = timer::get(fd.as_fd())?;
    timer::set(fd.as_fd(), flags, [interval, [deadline_ns / SECOND_NS, deadline_ns % SECOND_NS]])
}

fn set_state(fd: &OwnedFd, fact: &Fact<'_>) -> io::Result<()> {
    let [interval, left] = timer::get(fd.as_fd())?;
    if fact.value == DISARMED {
        return timer::set(fd.as_fd(), libc::TFD_TIMER_ABSTIME, [interval, NEVER]);
    }
    if left != NEVER {
        return Ok(());
    }

    // Setting a timer clears its expiration count, so save the count first.
    let mut ticks = 1_u64.to_ne_bytes();
    if !events(fd.as_fd(), PollFlags::IN, Duration::ZERO)?.is_empty() {
        rustix::io::read(fd, &mut ticks)?;
    }

    timer::set(fd.as_fd(), 0, [interval, interval])?;
    timer::set_ticks(fd.as_fd(), u64::from_ne_bytes(ticks))
}
