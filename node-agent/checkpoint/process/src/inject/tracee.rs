//! Drives a ptrace-stopped thread through injected syscalls.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

use super::found::{Found, read_array};
use super::instruction::{SYSCALL, find_instruction};
use super::wait::{Tracee, passed_on};
use super::{CALL_PATIENCE, InjectError};
use crate::sys::ptrace::{self, Registers, Resume, Stop};

/// Code segment selector of 64-bit user code.
const NATIVE_CODE: u64 = 0x33;

/// A syscall injection session with a process whose main thread is ptrace-stopped.
#[derive(Debug)]
pub struct Visit {
    pid: i32,
    process: OwnedFd,
    memory: File,
    instruction: u64,
    state: State,
}

/// The state of the tracee in a syscall injection session.
#[derive(Debug)]
enum State {
    /// The tracee has not been attached yet, or has been detached.
    Apart,
    /// The tracee is attached and stopped, but unmodified.
    Seized,
    /// The tracee's state is saved, and it is at a ptrace stop where its registers can be restored.
    Held(Found),
    /// The tracee has executed injected syscalls and must return to an interrupt stop before its registers
    /// are restored.
    Called(Found),
}

impl Visit {
    /// Opens the process's pidfd and memory and finds a `syscall` instruction, without attaching to it.
    pub fn to(pid: i32) -> Result<Self, InjectError> {
        let seize = |cause: io::Error| InjectError::Seize { pid, cause };
        let process = Pid::from_raw(pid)
            .ok_or(rustix::io::Errno::SRCH)
            .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()))
            .map_err(|errno| seize(errno.into()))?;
        let memory =
            File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).map_err(seize)?;
        // Search for the instruction while the process is still running, to shorten its pause. It is verified
        // again once the process has stopped.
        let instruction = find_instruction(pid, &memory)?;
        Ok(Self { pid, process, memory, instruction, state: State::Apart })
    }

    /// Attaches to the process and stops it without modifying it. `free` runs after the interrupt, to release
    /// a process that is blocked in a way that keeps it from stopping.
    pub fn stop(
        &mut self,
        patience: Duration,
        free: impl FnOnce() -> Result<(), InjectError>,
    ) -> Result<(), InjectError> {
        let seized = ptrace::seize(self.pid).and_then(|()| ptrace::interrupt(self.pid));
        seized.map_err(|cause| InjectError::Seize { pid: self.pid, cause })?;
        free()?;
        self.tracee().await_first_stop(Instant::now() + patience)?;
        self.state = State::Seized;
        Ok(())
    }

    /// Injects syscalls into a process that this thread already traces and that is at a syscall-exit stop.
    /// The process stays attached and stopped.
    pub fn between_calls<T>(
        pid: i32,
        errand: impl FnOnce(&mut Self) -> Result<T, InjectError>,
    ) -> Result<T, InjectError> {
        let mut visit = Self::to(pid)?;
        visit.hold()?;
        let done = errand(&mut visit);
        if let State::Held(found) | State::Called(found) = std::mem::replace(&mut visit.state, State::Apart) {
            visit.put_back(&found)?;
            visit.unblock(&found)?;
        }
        done
    }

    /// Returns the tracee's pidfd and `/proc/PID/mem` descriptor.
    pub(super) fn descriptors(&self) -> [RawFd; 2] {
        [self.process.as_raw_fd(), self.memory.as_raw_fd()]
    }

    /// Prepares the stopped tracee for injection: saves its state, suspends its seccomp filters and blocks
    /// signals.
    pub fn hold(&mut self) -> Result<(), InjectError> {
        let found = Found::read(self.pid, &self.memory)?;
        if found.registers.cs != NATIVE_CODE {
            return Err(InjectError::NotNative { pid: self.pid });
        }
        if read_array(&self.memory, self.instruction).ok() != Some(SYSCALL) {
            return Err(InjectError::NoInstruction { pid: self.pid });
        }
        // Suspend seccomp only now. The filters had to stay in force while the process was still running.
        self.trace("suspend seccomp filters", ptrace::suspend_filters(self.pid))?;
        // From here on, only SIGKILL and SIGSTOP are delivered.
        self.trace("block signals", ptrace::set_signal_mask(self.pid, !0))?;
        self.state = State::Held(found);
        Ok(())
    }

    /// Returns the PID of the tracee.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Injects a non-blocking syscall into the tracee and returns its result.
    ///
    /// # Errors
    /// Returns [`InjectError::Call`] if the syscall fails, and other variants if the tracee cannot be
    /// controlled.
    pub fn call(&mut self, number: i64, arguments: [u64; 6]) -> Result<u64, InjectError> {
        let (State::Held(found) | State::Called(found)) = self.state else {
            return Err(trace(self.pid, "run a syscall", io::ErrorKind::NotConnected.into()));
        };
        self.state = State::Called(found);
        let registers = Registers {
            rip: self.instruction,
            rax: number.cast_unsigned(),
            // Marks the tracee as not being in a syscall, so the kernel does not restart one.
            orig_rax: !0,
            rdi: arguments[0],
            rsi: arguments[1],
            rdx: arguments[2],
            r10: arguments[3],
            r8: arguments[4],
            r9: arguments[5],
            ..found.registers
        };
        self.set_registers(&registers)?;
        self.enter_call(found)?;
        let is_ours = self.has_entered(&registers)?;
        self.leave_call()?;
        if !is_ours {
            return Err(InjectError::NoInstruction { pid: self.pid });
        }
        let after = self.trace("read registers", ptrace::registers(self.pid))?;
        let result = after.rax.cast_signed();
        match i32::try_from(-i128::from(result)) {
            Ok(errno @ 1..=4095) => {
                let cause = io::Error::from_raw_os_error(errno);
                Err(InjectError::Call { pid: self.pid, number, cause })
            }
            _ => Ok(after.rax),
        }
    }

    /// Duplicates one of the tracee's descriptors into this process (pidfd_getfd(2)).
    pub fn fetch(&self, number: i32) -> Result<OwnedFd, InjectError> {
        let fetched = pidfd_getfd(self.process.as_fd(), number, PidfdGetfdFlags::empty());
        self.trace("duplicate a descriptor", fetched.map_err(io::Error::from))
    }

    /// Closes one of the tracee's descriptors.
    pub fn close(&mut self, number: i32) -> Result<(), InjectError> {
        self.call(libc::SYS_close, [number.cast_unsigned().into(), 0, 0, 0, 0, 0]).map(drop)
    }

    /// Reads the tracee's memory regardless of page protection. Fails if the range is not mapped.
    pub fn read(&self, address: u64, into: &mut [u8]) -> Result<(), InjectError> {
        self.trace("read memory", self.memory.read_exact_at(into, address))
    }

    /// Writes to the tracee's memory regardless of page protection. Fails if the range is not mapped.
    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), InjectError> {
        self.trace("write memory", self.memory.write_all_at(bytes, address))
    }

    /// Restores the tracee's saved state and detaches from it.
    pub fn end(mut self) -> Result<(), InjectError> {
        self.leave()
    }

    fn leave(&mut self) -> Result<(), InjectError> {
        match std::mem::replace(&mut self.state, State::Apart) {
            State::Apart => return Ok(()),
            State::Seized => {}
            State::Held(found) => self.unblock(&found)?,
            State::Called(found) => {
                // Bring the tracee to an interrupt stop like the initial one, where the kernel decides
                // whether to restart its original syscall.
                self.trace("interrupt the thread", ptrace::interrupt(self.pid))?;
                self.run_to(Resume::Freely, Stop::Trap)?;
                self.put_back(&found)?;
                self.unblock(&found)?;
            }
        }
        self.trace("detach", ptrace::detach(self.pid))
    }

    /// Runs the tracee until it enters the injected syscall. In a frozen v2 cgroup, the tracee stops for
    /// ptrace but makes no progress; its registers are then restored and this fails.
    fn enter_call(&mut self, found: Found) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let deadline = Instant::now() + CALL_PATIENCE;
        let mut signal = 0;
        loop {
            self.trace("resume the thread", ptrace::resume(self.pid, Resume::ToCall, signal))?;
            match tracee.await_stop(Some(deadline)) {
                Ok(Stop::Call) => return Ok(()),
                Ok(stop) => signal = passed_on(stop),
                Err(InjectError::Busy { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        self.trace("interrupt the thread", ptrace::interrupt(self.pid))?;
        if tracee.await_stop(None)? == Stop::Call {
            return Ok(());
        }
        self.put_back(&found)?;
        self.state = State::Held(found);
        Err(InjectError::Busy { pid: self.pid })
    }

    /// Returns whether the tracee entered the intended syscall; its other threads may have changed its code.
    /// Any other syscall is canceled here, because the tracee's seccomp filters are suspended.
    fn has_entered(&self, wanted: &Registers) -> Result<bool, InjectError> {
        let found = self.trace("read registers", ptrace::registers(self.pid))?;
        let arguments = |of: &Registers| [of.rdi, of.rsi, of.rdx, of.r10, of.r8, of.r9];
        let is_ours = found.rip == wanted.rip + SYSCALL.len() as u64
            && found.orig_rax == wanted.rax
            && arguments(&found) == arguments(wanted)
            && ptrace::is_in_native_call(self.pid).unwrap_or(false);
        if !is_ours {
            self.set_registers(&Registers { orig_rax: !0, ..found })?;
        }
        Ok(is_ours)
    }

    /// Runs the tracee until it exits the injected syscall. The syscall is interrupted if it blocks
    /// unexpectedly.
    fn leave_call(&self) -> Result<(), InjectError> {
        let mut deadline = Some(Instant::now() + CALL_PATIENCE);
        self.trace("resume the thread", ptrace::resume(self.pid, Resume::ToCall, 0))?;
        loop {
            match self.tracee().await_stop(deadline) {
                Ok(Stop::Call) => return Ok(()),
                Ok(stop) => {
                    self.trace("resume the thread", ptrace::resume(self.pid, Resume::ToCall, passed_on(stop)))?;
                }
                Err(InjectError::Busy { .. }) => {
                    self.trace("interrupt the thread", ptrace::interrupt(self.pid))?;
                    deadline = None;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Restores the saved registers and rseq pointer. The tracee must be at the same kind of ptrace stop as
    /// when they were saved.
    fn put_back(&self, found: &Found) -> Result<(), InjectError> {
        self.set_registers(&found.registers)?;
        match &found.critical {
            Some((address, pointer)) => self.write(*address, pointer),
            None => Ok(()),
        }
    }

    fn unblock(&self, found: &Found) -> Result<(), InjectError> {
        self.trace("restore the signal mask", ptrace::set_signal_mask(self.pid, found.mask))
    }

    fn set_registers(&self, registers: &Registers) -> Result<(), InjectError> {
        self.trace("set registers", ptrace::set_registers(self.pid, registers))
    }

    /// Runs the tracee until it reaches the stop `wanted`. There is no timeout, because detaching earlier is
    /// not possible.
    fn run_to(&self, how: Resume, wanted: Stop) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let mut signal = 0;
        loop {
            self.trace("resume the thread", ptrace::resume(self.pid, how, signal))?;
            let stop = tracee.await_stop(None)?;
            if stop == wanted {
                return Ok(());
            }
            // A stop signal takes effect after detaching.
            signal = passed_on(stop);
        }
    }

    fn tracee(&self) -> Tracee<'_> {
        Tracee { pid: self.pid, process: &self.process }
    }

    pub fn trace<T>(&self, what: &'static str, done: io::Result<T>) -> Result<T, InjectError> {
        done.map_err(|cause| trace(self.pid, what, cause))
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        // Has an effect only if the session's callback panicked. If it fails, the tracer thread's exit
        // detaches the tracee.
        let _ended = self.leave();
    }
}

pub(super) fn trace(pid: i32, what: &'static str, cause: io::Error) -> InjectError {
    if cause.raw_os_error() == Some(libc::ESRCH) {
        return InjectError::Ended { pid };
    }
    InjectError::Trace { pid, what, cause }
}
