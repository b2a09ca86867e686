//! Waits for a traced thread to stop.

use std::ffi::CStr;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags, open};
use rustix::io::read;

use super::InjectError;
use super::tracee::trace;
use crate::sys::ptrace::{self, Resume, Stop};

/// How often we only yield the processor between two looks, before we sleep between them. A stop takes some 20
/// microseconds.
const YIELDS: u32 = 50;

/// How long we sleep between two looks.
const PAUSE: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000 };

/// A traced thread that is waited for.
pub(super) struct Tracee<'a> {
    pub(super) pid: i32,
    pub(super) process: &'a OwnedFd,
}

impl Tracee<'_> {
    /// Waits until the thread has stopped for our interruption. A signal that was already on its way is delivered first.
    pub(super) fn await_first_stop(&self, deadline: Instant) -> Result<(), InjectError> {
        loop {
            match self.await_stop(Some(deadline))? {
                Stop::Trap => return Ok(()),
                stop @ (Stop::Call | Stop::Signal(_)) => {
                    ptrace::resume(self.pid, Resume::Freely, passed_on(stop))
                        .map_err(|cause| trace(self.pid, "resume", cause))?
                }
            }
        }
    }

    pub(super) fn await_stop(&self, deadline: Option<Instant>) -> Result<Stop, InjectError> {
        for look in 0_u32.. {
            if let Some(stop) = ptrace::stop(self.pid).map_err(|cause| trace(self.pid, "wait", cause))? {
                return Ok(stop);
            }
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                break;
            }
            if look < YIELDS {
                thread::yield_now();
            } else {
                self.pause()?;
            }
        }
        Err(InjectError::Busy { pid: self.pid })
    }

    /// Sleeps for a moment. Fails if the thread or its process has ended. The first thread of a process stays there as a
    /// dead one while others live, and waiting for it wouldn't fail.
    fn pause(&self) -> Result<(), InjectError> {
        if !is_alive(self.pid) {
            return Err(InjectError::Ended { pid: self.pid });
        }
        let mut watched = [PollFd::new(self.process, PollFlags::IN)];
        match poll(&mut watched, Some(&PAUSE)) {
            Ok(0) | Err(rustix::io::Errno::INTR) => Ok(()),
            Ok(_) => Err(InjectError::Ended { pid: self.pid }),
            Err(errno) => Err(trace(self.pid, "wait", errno.into())),
        }
    }
}

/// Whether a thread hasn't ended. Allocates nothing.
pub(super) fn is_alive(thread: i32) -> bool {
    !matches!(state(thread), None | Some(b'Z' | b'X'))
}

/// Reads the thread's state (proc_pid_stat(5)). The name before it may contain anything; behind it there are only numbers.
fn state(thread: i32) -> Option<u8> {
    let (mut path, mut stat) = ([0; 32], [0; 128]);
    write!(path.as_mut_slice(), "/proc/{thread}/stat").ok()?;
    let file = open(CStr::from_bytes_until_nul(&path).ok()?, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())
        .ok()?;
    let length = read(&file, &mut stat).ok()?;
    let name_end = stat[..length].windows(2).rposition(|bytes| bytes == b") ")?;
    stat.get(name_end + 2).copied()
}

/// The signal that a thread gets when it goes on after a stop.
pub(super) fn passed_on(stop: Stop) -> i32 {
    match stop {
        Stop::Trap | Stop::Call => 0,
        Stop::Signal(signal) => signal,
    }
}
