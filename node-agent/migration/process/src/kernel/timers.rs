//! Which of the timers that send signals are armed (setitimer(2), timer_create(2)).

use std::collections::BTreeSet;
use std::io;

use super::{KernelStruct, KernelThread};

/// The clocks of timers that advance while their process is frozen, and need no privilege.
pub const CLOCKS: [i32; 3] = [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME];

/// The timers of a process that may expire while it is frozen.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ArmedTimers {
    /// Whether `ITIMER_REAL` is armed, as by alarm(2).
    pub has_alarm: bool,
    /// The IDs of the armed POSIX timers.
    pub posix: BTreeSet<u32>,
}

impl KernelThread {
    /// Returns the armed timers of the thread's process, which must be frozen.
    ///
    /// # Errors
    /// Fails if the kernel lacks a member, or its memory can't be read.
    pub fn armed_timers(self) -> io::Result<ArmedTimers> {
        let process = self.read()?.follow("signal", "signal_struct")?;

        let mut posix = BTreeSet::new();
        for timer in process.list("posix_timers", "k_itimer", "list")? {
            let clock = timer.get::<u32>("it_clock")?.cast_signed();
            if CLOCKS.contains(&clock) && is_armed(&timer, "it.real.timer")? {
                posix.insert(timer.get("it_id")?);
            }
        }

        Ok(ArmedTimers { has_alarm: is_armed(&process, "real_timer")?, posix })
    }
}

/// Returns whether a member that is a `struct hrtimer` has yet to expire.
///
/// # Errors
/// Fails if the kernel lacks the member.
pub fn is_armed(owner: &KernelStruct, timer: &str) -> io::Result<bool> {
    owner.is_set(&format!("{timer}.is_queued")).or_else(|_| owner.is_set(&format!("{timer}.state")))
}
