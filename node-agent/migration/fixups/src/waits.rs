//! Keeps a dump from ending poll(2), epoll_wait(2), nanosleep(2) and futex(2) with `EINTR`. That
//! makes GNU `tail -f` exit, sleep(3) return early, and Firebird loop forever on the stale `errno`.
//!
//! The kernel continues most of them from state of its own (restart_syscall(2)), so CRIU fails
//! them, in its images and in the dumped process. It repeats other calls. This module marks a call
//! as one of those if repeating it makes no difference. A futex wait ends with a spurious wake-up,
//! which every caller must expect. CRIU is the threads' tracer, so it has to write their registers.
//!
//! A connect(2) whose handshake has completed ends with success instead of being repeated.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use dray_linux::process::{duplicate_fd, pidfd};
use dray_process::freezer::Freezer;
use dray_process::inject::{InjectError, InjectionSession, inject_syscalls};
use dray_process::interrupted::{
    REPEAT, REPEATED_TIMEOUT_MS_MAX, is_interrupted_connect, is_repeatable_epoll,
};
use dray_process::kernel::KernelThread;
use dray_process::ranges::PAGE_BYTES;
use rustix::net::getpeername;
use rustix::time::{ClockId, clock_gettime};

/// The result of an interrupted call that is continued (`linux/errno.h`).
pub const CONTINUE: i64 = -516;

/// Set beside the count of a saved poll's descriptors if it has a deadline.
const HAS_TIMEOUT: u64 = 1 << 32;

/// Registers, and the values to write to them.
pub type RegisterWrites = Vec<(i32, i64)>;

/// A system call that the kernel would continue.
#[derive(Debug, Clone, Copy)]
struct InterruptedCall {
    number: i64,
    arguments: [u64; 4],
    /// See [`KernelThread::restart_arguments`].
    saved: [u64; 4],
}

/// Marks the calls that can be repeated. Call this once `criu` has seized the container's threads.
///
/// # Errors
/// Fails if the threads can't be inspected, or syscall injection into `criu` fails. Some calls may
/// be marked already, which leaves their threads in a valid state.
pub fn repeat_interrupted(criu: i32, freezer: &Freezer) -> io::Result<()> {
    let now = Duration::try_from(clock_gettime(ClockId::Monotonic)).map_err(io::Error::other)?;
    let mut calls = Vec::new();
    for pid in freezer.pids().map_err(io::Error::other)? {
        calls.extend(KernelThread::select(pid, |thread| plan_writes(pid, thread, now))?);
    }

    write_registers(criu, &calls)
}

/// Has `criu` write the registers of threads that it traces, by their host IDs.
pub(crate) fn write_registers(criu: i32, threads: &[(i32, RegisterWrites)]) -> io::Result<()> {
    if threads.is_empty() {
        return Ok(());
    }

    let write_all = |criu: &mut InjectionSession, page| {
        threads.iter().try_for_each(|(tid, writes)| write_at_once(criu, page, *tid, writes))
    };
    inject_syscalls(criu, |session| session.with_scratch_page(write_all)).map_err(io::Error::other)
}

/// Returns how a stopped thread can repeat its call on another node. `now` is `CLOCK_MONOTONIC`.
///
/// # Errors
/// Fails if the thread's registers, restart block or pending signals can't be read from the kernel.
pub fn plan_writes(
    pid: i32,
    thread: KernelThread,
    now: Duration,
) -> io::Result<Option<RegisterWrites>> {
    let writes = match InterruptedCall::of(thread)? {
        Some(call) => call.repetition(now).or_else(|| call.repeated_short_sleep(pid)),
        None => {
            let number = thread.register("orig_ax")?;
            let result = thread.register("ax")?;
            if is_interrupted_connect(number, result) {
                let has_completed = is_connected(pid, thread.register("di")?);
                return Ok(has_completed.then(|| vec![(libc::RAX, 0)]));
            }

            let timeout_ms = thread.register("r10")?;
            is_repeatable_epoll(number, result, timeout_ms).then(|| vec![(libc::RAX, REPEAT)])
        }
    };

    // CRIU would repeat the call even after the signal's handler, whose program expects `EINTR`.
    if writes.is_some() && thread.has_pending_signal()? {
        return Ok(None);
    }
    Ok(writes)
}

/// Whether a process's descriptor is a socket with a peer. Another thread may have closed it.
fn is_connected(pid: i32, fd: u64) -> bool {
    let Ok(fd) = i32::try_from(fd) else { return false };
    let socket = pidfd(pid).and_then(|process| duplicate_fd(&process, fd));
    socket.is_ok_and(|socket| getpeername(socket).is_ok())
}

/// Makes all of a thread's writes in one step, in case CRIU or this process dies. `page` is scratch
/// memory in CRIU.
fn write_at_once(
    criu: &mut InjectionSession,
    page: u64,
    tid: i32,
    writes: &RegisterWrites,
) -> Result<(), InjectError> {
    let request = |number: u32| [number.into(), tid.unsigned_abs().into(), 0, page, 0, 0];

    criu.syscall(libc::SYS_ptrace, request(libc::PTRACE_GETREGS))?;
    for &(register, value) in writes {
        criu.write(page + u64::from(register.unsigned_abs()) * 8, &value.to_ne_bytes())?;
    }
    criu.syscall(libc::SYS_ptrace, request(libc::PTRACE_SETREGS)).map(drop)
}

impl InterruptedCall {
    fn of(thread: KernelThread) -> io::Result<Option<Self>> {
        if thread.register("ax")?.cast_signed() != CONTINUE {
            return Ok(None);
        }

        let [first, second, third, fourth] =
            ["di", "si", "dx", "r10"].map(|name| thread.register(name));
        Ok(Some(Self {
            number: thread.register("orig_ax")?.cast_signed(),
            arguments: [first?, second?, third?, fourth?],
            saved: thread.restart_arguments()?,
        }))
    }

    /// Returns what makes CRIU repeat the call. A poll gets the time that it had left at `now`.
    fn repetition(self, now: Duration) -> Option<RegisterWrites> {
        let number = self.repeatable_number()?;
        if number == libc::SYS_futex {
            return Some(vec![(libc::RAX, 0)]);
        }

        let mut writes = Vec::new();
        if number == libc::SYS_poll && self.saved[1] & HAS_TIMEOUT != 0 {
            let deadline = Duration::from_secs(self.saved[2])
                .saturating_add(Duration::from_nanos(self.saved[3]));
            let left_ms = deadline.saturating_sub(now).as_millis() + 1;
            writes.push((libc::RDX, i32::try_from(left_ms).unwrap_or(i32::MAX).into()));
        }

        writes.extend([(libc::ORIG_RAX, number), (libc::RAX, REPEAT)]);
        Some(writes)
    }

    /// Returns the register writes that start a short, relative sleep over from its beginning, or
    /// `None` for any other call. This is for callers such as usleep(3), which pass no pointer for
    /// the remaining time, so that the sleep can't be continued.
    fn repeated_short_sleep(self, pid: i32) -> Option<RegisterWrites> {
        // A call that has been continued before has lost its number, so go by the arguments:
        // `nanosleep(request, NULL)` or `clock_nanosleep(clock, 0, request, NULL)`. A pointer is
        // never in the first page, whereas a clock ID is a small number.
        let (number, request) = match self.arguments {
            [request, 0, ..] if request >= PAGE_BYTES => (libc::SYS_nanosleep, request),
            [_clock, 0, request, 0] => (libc::SYS_clock_nanosleep, request),
            _ => return None,
        };
        // For such a sleep, the kernel saves a clock ID first. For a poll or a futex, it saves a
        // pointer.
        let has_saved_clock = self.saved[0] < PAGE_BYTES;
        if !has_saved_clock || !self.may_be(number) {
            return None;
        }

        let duration = read_timespec(pid, request).ok()?;
        if duration.as_millis() > u128::from(REPEATED_TIMEOUT_MS_MAX) {
            return None;
        }
        Some(vec![(libc::ORIG_RAX, number), (libc::RAX, REPEAT)])
    }

    /// Returns the call's number if it can be repeated.
    ///
    /// A call that has been continued before has lost its number, so it is recognized by comparing
    /// its arguments with those that the kernel has saved.
    fn repeatable_number(self) -> Option<i64> {
        let number = if self.is_saved_poll() {
            libc::SYS_poll
        } else if self.is_saved_futex() {
            libc::SYS_futex
        } else {
            self.repeatable_sleep()?
        };
        self.may_be(number).then_some(number)
    }

    /// Whether the call has this number, or has lost its own by being continued.
    fn may_be(self, number: i64) -> bool {
        self.number == number || self.number == libc::SYS_restart_syscall
    }

    /// For a poll, the kernel saves the descriptor array, and its length beside [`HAS_TIMEOUT`].
    fn is_saved_poll(self) -> bool {
        let [descriptors, count, ..] = self.arguments;
        let [saved_descriptors, saved_count_and_flag, ..] = self.saved;

        // Without descriptors or a timeout, a continued poll looks like a sleep.
        let differs_from_sleep =
            count > 0 || saved_count_and_flag == HAS_TIMEOUT || self.number == libc::SYS_poll;
        differs_from_sleep
            && saved_descriptors == descriptors
            && saved_count_and_flag & !HAS_TIMEOUT == lower_half(count)
    }

    /// For a futex, the kernel saves its address, and then a word with the expected value in the
    /// lower half and flags in the upper.
    fn is_saved_futex(self) -> bool {
        let [address, _operation, value, _timeout] = self.arguments;
        let [saved_address, saved_value_and_flags, ..] = self.saved;

        // A futex's flags are above 1, which tells them from a poll's timeout flag.
        let has_futex_flags = upper_half(saved_value_and_flags) > 1;
        has_futex_flags
            && address >= PAGE_BYTES
            && saved_address == address
            && lower_half(saved_value_and_flags) == lower_half(value)
    }

    /// Returns the number of a sleep that can be repeated. It can if the kernel has written the
    /// remaining time over the requested one, as sleep(3) has it do.
    fn repeatable_sleep(self) -> Option<i64> {
        const HAS_REMAINDER: u64 = 1;

        // The kernel saves the clock ID beside that flag, and then the pointer for the remainder.
        let [saved_clock_and_flag, saved_remainder, ..] = self.saved;
        if upper_half(saved_clock_and_flag) != HAS_REMAINDER {
            return None;
        }

        let (number, request) = match self.arguments {
            [request, remainder, ..] if remainder == saved_remainder => {
                (libc::SYS_nanosleep, request)
            }
            [_clock, _flags, request, remainder] if remainder == saved_remainder => {
                (libc::SYS_clock_nanosleep, request)
            }
            _ => return None,
        };
        (request == saved_remainder).then_some(number)
    }
}

/// Reads a `struct timespec` from a process's memory.
fn read_timespec(pid: i32, address: u64) -> io::Result<Duration> {
    let mut timespec = [[0; 8]; 2];
    File::open(format!("/proc/{pid}/mem"))?.read_exact_at(timespec.as_flattened_mut(), address)?;
    let [seconds, nanoseconds] = timespec.map(u64::from_ne_bytes);
    Ok(Duration::from_secs(seconds).saturating_add(Duration::from_nanos(nanoseconds)))
}

fn lower_half(word: u64) -> u64 {
    word & 0xffff_ffff
}

fn upper_half(word: u64) -> u64 {
    word >> 32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_poll_keeps_its_deadline() {
        let saved = [4096, HAS_TIMEOUT | 1, 70, 500_000_000];
        let call =
            InterruptedCall { number: libc::SYS_poll, arguments: [4096, 1, 60_000, 0], saved };

        assert_eq!(call.repetition(Duration::from_secs(68)).unwrap()[0], (libc::RDX, 2501));
        assert_eq!(call.repetition(Duration::from_secs(99)).unwrap()[0], (libc::RDX, 1));
    }

    #[test]
    fn continued_call_is_recognized_by_its_saved_arguments() {
        const AT: u64 = 0x7ffc_0000_1000;
        const SLEEP: [u64; 2] = [1 << 32 | 1, AT];

        for (case, arguments, saved, expected) in [
            ("endless poll", [AT, 2, u32::MAX.into(), 0], [AT, 2], Some(libc::SYS_poll)),
            ("timed poll", [AT, 2, 1000, 0], [AT, 1 << 32 | 2], Some(libc::SYS_poll)),
            ("musl's sleep", [AT, AT, 0, 0], SLEEP, Some(libc::SYS_nanosleep)),
            ("glibc's sleep", [0, 0, AT, AT], SLEEP, Some(libc::SYS_clock_nanosleep)),
            ("separate remainder", [0, 0, AT + 16, AT], SLEEP, None),
            ("no remainder", [1, 0, AT, 0], [1, 0], None),
            ("futex", [AT, 128, 128, AT + 8], [AT, 4 << 32 | 128], Some(libc::SYS_futex)),
        ] {
            let saved = [saved[0], saved[1], 0, 0];
            let call = InterruptedCall { number: libc::SYS_restart_syscall, arguments, saved };
            assert_eq!(call.repeatable_number(), expected, "{case}");
        }
    }
}
