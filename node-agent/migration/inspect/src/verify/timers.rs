//! Records and restores whether a timerfd is armed (timerfd_create(2)).
//!
//! The kernel reports zero time remaining both for a disarmed timer and for one with an unread
//! expiration. CRIU doesn't distinguish the two: it permanently stops a periodic timer that has an
//! unread expiration, and it fires a disarmed absolute timer.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use dray_process::sys::timer::{self, NEVER};
use rustix::event::PollFlags;

use super::Row;
use super::container::Side;
use super::poll::events;
use super::property::Property;
use super::snapshot::{Fact, FactSubject, Snapshot};

const REPEATING: &str = "repeating";
const DISARMED: &str = "disarmed";

/// Maximum delay between a timer's deadline and the expiration becoming readable. Far above a
/// timer's default slack of 50 µs, but the wait adds to the freeze.
const TICK_DELAY_MAX: Duration = Duration::from_millis(2);

/// Records whether a timerfd is disarmed or repeating, which are the states that CRIU gets wrong.
/// `NEVER` is the zero time: no interval, or no time left.
pub(super) fn record(
    fd: &OwnedFd,
    is_absolute: bool,
    subject: FactSubject,
    side: Side,
    into: &mut Snapshot,
) -> io::Result<()> {
    let [interval, time_left] = timer::get(fd.as_fd())?;
    let is_one_shot = interval == NEVER;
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

    Ok(())
}

/// Returns whether this recorded property is a timerfd's armed state, which [`reapply`] restores.
pub(super) fn can_reapply(fact: &Fact<'_>) -> bool {
    fact.property == Property::TimerState
}

pub(super) fn reapply(fd: &OwnedFd, fact: &Fact<'_>) -> io::Result<()> {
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
