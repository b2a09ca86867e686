//! Keeps a dump from ending poll(2), nanosleep(2) and futex(2) with `EINTR`. That makes GNU `tail -f`
//! exit, sleep(3) return early, and Firebird loop forever on the stale `errno`.
//!
//! The kernel continues these calls from state of its own (restart_syscall(2)), so CRIU fails them,
//! in its images and in the dumped process. It repeats other calls. This module marks a call as one
//! of those if repeating it makes no difference. A futex wait ends with a spurious wake-up, which
//! every caller must expect. CRIU is the threads' tracer, so it has to write their registers.

use std::io;

use checkpoint_process::freezer::Freezer;
use checkpoint_process::inject::{InjectError, InjectionSession, inject_syscalls};
use checkpoint_process::kernel::KernelThread;
use checkpoint_process::ranges::PAGE_BYTES;

/// The results of an interrupted call that is continued, and of one that is repeated (`linux/errno.h`).
const CONTINUE: i64 = -516;
const REPEAT: i64 = -514;

/// A repeated poll(2) starts its timeout over. With a longer one, an event loop's timers would be late.
const POLL_TIMEOUT_MS_MAX: i32 = 1000;

/// A system call that the kernel would continue.
#[derive(Debug, Clone, Copy)]
struct InterruptedCall {
    number: i64,
    arguments: [u64; 4],
    /// See [`KernelThread::restart_arguments`].
    saved: [u64; 2],
}

/// Marks the calls that can be repeated. Call this once `criu` has seized the container's threads.
pub fn repeat_interrupted(criu: i32, freezer: &Freezer) -> io::Result<()> {
    let mut calls = Vec::new();
    for pid in freezer.pids().map_err(io::Error::other)? {
        let repeatable = |thread| Ok(InterruptedCall::of(thread)?.and_then(InterruptedCall::repeatable));
        calls.extend(KernelThread::select(pid, repeatable)?);
    }
    if calls.is_empty() {
        return Ok(());
    }

    inject_syscalls(criu, |session| mark(session, &calls)).map_err(io::Error::other)
}

/// Each write leaves a valid state, in case CRIU or this process dies.
fn mark(criu: &mut InjectionSession, calls: &[(i32, i64)]) -> Result<(), InjectError> {
    for &(tid, number) in calls {
        let writes: &[_] = match number {
            libc::SYS_futex => &[(libc::RAX, 0)],
            _ => &[(libc::ORIG_RAX, number), (libc::RAX, REPEAT)],
        };

        for &(register, value) in writes {
            let arguments = [libc::PTRACE_POKEUSER.into(), tid.into(), i64::from(register) * 8, value, 0, 0];
            criu.syscall(libc::SYS_ptrace, arguments.map(i64::cast_unsigned))?;
        }
    }
    Ok(())
}

impl InterruptedCall {
    fn of(thread: KernelThread) -> io::Result<Option<Self>> {
        if thread.register("ax")?.cast_signed() != CONTINUE {
            return Ok(None);
        }

        let [first, second, third, fourth] = ["di", "si", "dx", "r10"].map(|name| thread.register(name));
        Ok(Some(Self {
            number: thread.register("orig_ax")?.cast_signed(),
            arguments: [first?, second?, third?, fourth?],
            saved: thread.restart_arguments()?,
        }))
    }

    /// Returns the call's number if it can be repeated. A sleep can if the kernel has written the
    /// remaining time over the requested one, as sleep(3) has it do.
    ///
    /// A call that has been continued before has lost its number, but its arguments match the saved
    /// ones: a poll's descriptors and their count, a futex and its value, or a sleep's place for the
    /// remainder.
    fn repeatable(self) -> Option<i64> {
        const HAS_TIMEOUT: u64 = 1 << 32;
        const HAS_REMAINDER: u64 = 1;

        let [first, second, third, fourth] = self.arguments;
        let is_poll =
            second > 0 && [self.saved[0], self.saved[1] & !HAS_TIMEOUT] == [first, second & 0xffff_ffff];
        let is_futex = self.saved[0] == first
            && self.saved[1] << 32 == third << 32
            && self.saved[1] >> 32 > 1
            && first >= PAGE_BYTES;
        let remainder = (self.saved[0] >> 32 == HAS_REMAINDER).then_some(self.saved[1]);

        let number = if is_poll {
            let timeout_ms = (third << 32).cast_signed() >> 32;
            (timeout_ms <= POLL_TIMEOUT_MS_MAX.into()).then_some(libc::SYS_poll)?
        } else if is_futex {
            libc::SYS_futex
        } else if remainder == Some(second) {
            (first == second).then_some(libc::SYS_nanosleep)?
        } else {
            (remainder == Some(fourth) && third == fourth).then_some(libc::SYS_clock_nanosleep)?
        };
        [number, libc::SYS_restart_syscall].contains(&self.number).then_some(number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continued_call_is_recognized_by_its_saved_arguments() {
        const AT: u64 = 0x7ffc_0000_1000;
        const SLEEP: [u64; 2] = [1 << 32 | 1, AT];

        for (case, arguments, saved, expected) in [
            ("endless poll", [AT, 2, u32::MAX.into(), 0], [AT, 2], Some(libc::SYS_poll)),
            ("short poll", [AT, 2, 1000, 0], [AT, 1 << 32 | 2], Some(libc::SYS_poll)),
            ("long poll", [AT, 2, 1001, 0], [AT, 1 << 32 | 2], None),
            ("musl's sleep", [AT, AT, 0, 0], SLEEP, Some(libc::SYS_nanosleep)),
            ("glibc's sleep", [0, 0, AT, AT], SLEEP, Some(libc::SYS_clock_nanosleep)),
            ("separate remainder", [0, 0, AT + 16, AT], SLEEP, None),
            ("no remainder", [1, 0, AT, 0], [1, 0], None),
            ("futex", [AT, 128, 128, AT + 8], [AT, 4 << 32 | 128], Some(libc::SYS_futex)),
        ] {
            let call = InterruptedCall { number: libc::SYS_restart_syscall, arguments, saved };
            assert_eq!(call.repeatable(), expected, "{case}");
        }
    }
}
