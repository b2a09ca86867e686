//! Reads POSIX timers (timer_create(2)) on a migration's source, and recreates them in the *copy*,
//! the container that the target builds.
//!
//! A timer whose signal is pending gets its past deadline again. The target's kernel then queues
//! the signal and counts the overruns, so it doesn't matter if the timer expires while it is read.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use dray_linux::clock::ClockOffsets;
use dray_process::kernel::KernelStruct;
use dray_process::kernel::timers::{CLOCKS, is_armed};
use rustix::time::ClockId;
use serde::{Deserialize, Serialize};

use super::{Clocks, itimerspec, now_ns};
use crate::Id;
use crate::container::{Process, words};
use crate::error::{Error, Result, Unsupported, require};
use crate::script::{Script, call};
use crate::signals::can_stay_pending;

/// The kernel numbers timers in order, so each lower ID takes two calls. A higher limit would add
/// more calls to the freeze.
const ID_MAX: u32 = 4096;

/// By ID.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PosixTimers(BTreeMap<u32, Timer>);

#[derive(Debug, Serialize, Deserialize)]
struct Timer {
    clock: i32,
    signal: i32,
    value: u64,
    thread: Option<Id>,
    interval: Duration,
    expiry: Option<Expiry>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
enum Expiry {
    At(Duration),
    /// For a relative timer of the wall clock, on which two nodes may disagree.
    After(Duration),
}

impl PosixTimers {
    pub(crate) fn read(process: &Process) -> Result<Self> {
        let mut timers = BTreeMap::new();
        for timer in process.signal_struct.list("posix_timers", "k_itimer", "list")? {
            let id = timer.get("it_id")?;
            require(id <= ID_MAX, Unsupported::Timer)?;
            timers.insert(id, Timer::read(&timer, process)?);
        }
        Ok(Self(timers))
    }

    pub(crate) fn restore(&self, script: &mut Script) -> Result<()> {
        let Some(&last) = self.0.keys().last() else { return Ok(()) };
        require(last <= ID_MAX, Error::Invalid("timer"))?;

        for id in 0..=last {
            require(!script.is_truncated(), Unsupported::Size)?;
            if let Some(timer) = self.0.get(&id) {
                timer.create(id, script)?;
            } else {
                call!(script, timer_create(libc::CLOCK_MONOTONIC, 0, [0_u32]));
                call!(script, timer_delete(id));
            }
        }
        Ok(())
    }
}

impl Timer {
    /// Reads a `struct k_itimer`. Fails for a timer of CPU time, or without a signal that can stay
    /// pending while the copy is built.
    fn read(timer: &KernelStruct, process: &Process) -> Result<Self> {
        let clock = timer.get::<u32>("it_clock")?.cast_signed();
        let notification: i32 = timer.get("it_sigev_notify")?;
        // The signal's number and value are in the `struct sigqueue` that the kernel allocates with
        // each timer.
        let queued = sigqueue_of(timer)?;
        let signal = queued.get("info.si_signo")?;
        require(
            CLOCKS.contains(&clock) && notification != libc::SIGEV_NONE && can_stay_pending(signal),
            Unsupported::Timer,
        )?;

        let mut thread = None;
        if notification & libc::SIGEV_THREAD_ID != 0 {
            // The timer and its thread point to the same `struct pid`.
            let recipient = timer.bytes("it_pid")?;
            let found = process.threads.iter().find(|candidate| {
                candidate.task.bytes("thread_pid").is_ok_and(|pid| pid == recipient)
            });
            thread = Some(found.ok_or(Unsupported::Timer)?.id);
        }

        Ok(Self {
            clock,
            signal,
            // The fourth word of a `siginfo_t` is `si_value`.
            value: words(queued.bytes("info")?)[3],
            thread,
            interval: Duration::from_nanos(timer.get("it_interval")?),
            expiry: Expiry::read(timer, clock, process.pid)?,
        })
    }

    /// Creates and arms the timer. The caller ensures that `id` is the next one that the kernel
    /// assigns.
    fn create(&self, id: u32, script: &mut Script) -> Result<()> {
        require(
            CLOCKS.contains(&self.clock) && can_stay_pending(self.signal),
            Error::Invalid("timer"),
        )?;

        let notification =
            if self.thread.is_some() { libc::SIGEV_THREAD_ID } else { libc::SIGEV_SIGNAL };
        // A `struct sigevent` starts with the value, the signal, the notification and the thread.
        let mut sigevent = self.value.to_ne_bytes().to_vec();
        let thread = self.thread.unwrap_or(0).cast_signed();
        sigevent.extend([self.signal, notification, thread].map(i32::to_ne_bytes).concat());
        sigevent.resize(size_of::<libc::sigevent>(), 0);
        call!(script, timer_create(self.clock, &sigevent[..], [0_u32]));

        let (flags, value) = match self.expiry {
            Some(Expiry::At(time)) => (libc::TIMER_ABSTIME, time),
            Some(Expiry::After(time)) => (0, time),
            // A time of zero leaves the timer disarmed.
            None => (0, Duration::ZERO),
        };
        call!(script, timer_settime(id, flags, itimerspec(self.interval, value), 0));
        Ok(())
    }
}

impl Expiry {
    /// Reads when a timer of `clock` expires next, or has expired if its signal is still to be
    /// delivered. Returns `None` if it is disarmed.
    fn read(timer: &KernelStruct, clock: i32, pid: i32) -> Result<Option<Self>> {
        // The kernel keeps the deadline on one of the host's clocks, without the offset of the
        // container's time namespace.
        let base = timer.follow("it.real.timer.base", "hrtimer_clock_base")?;
        let base_clock = base.get("clockid")?;
        let host = Clocks::of_host()?;
        let offsets = ClockOffsets::of(pid)?;
        let (now_ns, offset_ns) = match base_clock {
            libc::CLOCK_MONOTONIC => (host.monotonic_ns, offsets.monotonic_ns),
            libc::CLOCK_BOOTTIME => (host.boot_ns, offsets.boot_ns),
            _ => (now_ns(ClockId::Realtime), 0),
        };
        let deadline_ns = timer.get::<u64>("it.real.timer._softexpires")?.cast_signed();

        // A timer that isn't armed in the kernel may still be live: its signal is on its way, or it
        // is periodic and waits to be rearmed. Such a timer is due, and keeps its past deadline, so
        // that it fires again on the target.
        let is_expiring = has_undelivered_expiry(timer, &base)?;
        let is_due = deadline_ns <= now_ns && (is_expiring || timer.is_set("it_interval")?);
        if !is_due && !is_armed(timer, "it.real.timer")? {
            return Ok(None);
        }

        // Zero would disarm the timer.
        let duration = |ns: i64| Duration::from_nanos(ns.max(1).unsigned_abs());
        // Normally the deadline is on the timer's own clock, and is kept as the container sees it.
        // But the kernel keeps a relative timer of the wall clock on the monotonic clock, so for
        // such a timer, keep the remaining time.
        Ok(Some(if base_clock == clock {
            Self::At(duration(deadline_ns.saturating_add(offset_ns)))
        } else {
            Self::After(duration(deadline_ns.saturating_sub(now_ns)))
        }))
    }
}

/// Returns whether a timer's callback is running on its clock `base`, or its signal is queued.
fn has_undelivered_expiry(timer: &KernelStruct, base: &KernelStruct) -> Result<bool> {
    // An expiring timer is first armed, then runs its callback, and then has its signal queued. The
    // last two are read in that order, so that one of them shows the expiry.
    let is_running = base.get::<u64>("running")? == timer.address_of("it.real.timer")?;
    let signal = sigqueue_of(timer)?;

    // Since Linux 6.13, setting a timer only marks its queued signal as stale.
    let is_stale = timer.has_member("it_signal_seq")
        && timer.bytes("it_signal_seq")? != timer.bytes("it_sigqueue_seq")?;
    // A list entry that points to itself isn't in any queue.
    let is_queued = !is_stale && signal.get::<u64>("list.next")? != signal.address_of("list")?;

    Ok(is_running || is_queued)
}

/// Before Linux 6.13, a timer only points to its signal.
fn sigqueue_of(timer: &KernelStruct) -> io::Result<KernelStruct> {
    let address = if timer.has_member("sigq.list") {
        timer.address_of("sigq")?
    } else {
        timer.get("sigq")?
    };
    KernelStruct::read("sigqueue", address)
}
