//! Waits for a traced thread to stop.

use std::ffi::CStr;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::thread;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::read;

use super::{InjectError, trace_error};
use crate::interrupted::{REPEAT, is_repeatable_epoll};
use crate::sys::ptrace::{self, ResumeMode, StopReason};

/// Number of polls for a ptrace stop that only yield the CPU, before polling falls back to
/// sleeping. A stop takes about 20 microseconds. About enough to cover that, since even the
/// shortest sleep would take longer.
const YIELDING_POLLS: u32 = 50;

/// Sleep interval between polls for a ptrace stop. As short as the default timer slack, because the
/// tracee is paused meanwhile.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000 };

/// A ptraced thread to wait for.
pub(super) struct Tracee<'a> {
    pub(super) pid: i32,
    pub(super) process: &'a OwnedFd,
}

impl Tracee<'_> {
    /// Waits until the thread stops for `PTRACE_INTERRUPT`. A signal that was already in flight is
    /// delivered first.
    pub(super) fn await_first_stop(&self, deadline: Instant) -> Result<(), InjectError> {
        loop {
            match self.await_stop(Some(deadline))? {
                StopReason::Trap => {
                    return self
                        .repeat_epoll()
                        .map_err(|cause| trace_error(self.pid, "repeat epoll_wait", cause));
                }
                stop @ (StopReason::Syscall | StopReason::Signal(_)) => {
                    ptrace::resume(self.pid, ResumeMode::Continue, signal_to_deliver(stop))
                        .map_err(|cause| trace_error(self.pid, "resume the thread", cause))?
                }
            }
        }
    }

    fn repeat_epoll(&self) -> io::Result<()> {
        let mut registers = ptrace::registers(self.pid)?;
        if is_repeatable_epoll(registers.orig_rax, registers.rax, registers.r10) {
            registers.rax = REPEAT.cast_unsigned();
            ptrace::set_registers(self.pid, &registers)?;
        }
        Ok(())
    }

    /// Polls until the thread's next ptrace stop, and returns its reason. Fails with `Busy` once
    /// the `deadline` has passed.
    pub(super) fn await_stop(&self, deadline: Option<Instant>) -> Result<StopReason, InjectError> {
        for attempt in 0_u32.. {
            let stop = ptrace::poll_stop(self.pid)
                .map_err(|cause| trace_error(self.pid, "wait for a ptrace stop", cause))?;
            if let Some(stop) = stop {
                return Ok(stop);
            }

            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                break;
            }

            if attempt < YIELDING_POLLS {
                thread::yield_now();
            } else {
                self.sleep_unless_exited()?;
            }
        }

        Err(InjectError::Busy { pid: self.pid })
    }

    /// Sleeps for one poll interval. Fails if the traced thread or its process has exited. That
    /// needs an explicit check: an exited main thread stays a zombie while other threads live, so
    /// waiting for it would not fail.
    fn sleep_unless_exited(&self) -> Result<(), InjectError> {
        if !is_alive(self.pid) {
            return Err(InjectError::Exited { pid: self.pid });
        }

        let mut watched = [PollFd::new(self.process, PollFlags::IN)];
        match poll(&mut watched, Some(&POLL_INTERVAL)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => Ok(()),
            Ok(_) => Err(InjectError::Exited { pid: self.pid }),
            Err(errno) => Err(trace_error(self.pid, "wait for a ptrace stop", errno.into())),
        }
    }
}

/// Returns whether a thread has not exited. Does not allocate.
pub(super) fn is_alive(thread: i32) -> bool {
    !matches!(state(thread), None | Some(b'Z' | b'X'))
}

/// Reads the thread's state (proc_pid_stat(5)). The preceding `comm` field may contain anything,
/// but only numbers follow the state.
fn state(thread: i32) -> Option<u8> {
    let mut stat = [0; 128];
    let file = open_proc_file(thread, "stat", OFlags::RDONLY).ok()?;
    let length = read(&file, &mut stat).ok()?;
    let name_end = stat[..length].windows(2).rposition(|bytes| bytes == b") ")?;
    stat.get(name_end + 2).copied()
}

/// Does not allocate.
pub(super) fn open_proc_file(thread: i32, name: &str, access: OFlags) -> io::Result<OwnedFd> {
    let mut path = [0; 32];
    write!(path.as_mut_slice(), "/proc/{thread}/{name}")?;
    let path = CStr::from_bytes_until_nul(&path).map_err(|_| io::ErrorKind::InvalidFilename)?;
    Ok(open(path, access | OFlags::CLOEXEC, Mode::empty())?)
}

/// Returns the signal to deliver when resuming a thread from `stop`, or 0 for none.
pub(super) fn signal_to_deliver(stop: StopReason) -> i32 {
    match stop {
        StopReason::Trap | StopReason::Syscall => 0,
        StopReason::Signal(signal) => signal,
    }
}
