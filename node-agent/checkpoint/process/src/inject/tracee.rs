//! A stopped thread that makes calls for us.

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

/// The code segment of 64-bit programs.
const NATIVE_CODE: u64 = 0x33;

/// A process whose first thread stands still and makes calls for us.
#[derive(Debug)]
pub struct Visit {
    pid: i32,
    process: OwnedFd,
    memory: File,
    instruction: u64,
    state: State,
}

/// The stages of a visit.
#[derive(Debug)]
enum State {
    /// Nothing has been done to the process, or it has been let go.
    Apart,
    /// The process is traced and stopped, and nothing of it has been changed.
    Seized,
    /// The process is at a stop at which its registers can be put back.
    Held(Found),
    /// The process has made calls, and has to come back to a stop of that kind first.
    Called(Found),
}

impl Visit {
    /// Gathers what a visit needs, and does nothing to the process.
    pub fn to(pid: i32) -> Result<Self, InjectError> {
        let seize = |cause: io::Error| InjectError::Seize { pid, cause };
        let process = Pid::from_raw(pid)
            .ok_or(rustix::io::Errno::SRCH)
            .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()))
            .map_err(|errno| seize(errno.into()))?;
        let memory =
            File::options().read(true).write(true).open(format!("/proc/{pid}/mem")).map_err(seize)?;
        // The instruction is looked for while the process still runs, which saves time. It is checked again when the
        // process stands still.
        let instruction = find_instruction(pid, &memory)?;
        Ok(Self { pid, process, memory, instruction, state: State::Apart })
    }

    /// Stops the process, and changes nothing of it yet. If the process waits for something without which it can't stop,
    /// `free` lets it go on.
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

    /// Visits a process that this thread traces already, and that has just left a system call. It stays traced and stopped.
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

    /// The descriptors through which the process is reached.
    pub(super) fn descriptors(&self) -> [RawFd; 2] {
        [self.process.as_raw_fd(), self.memory.as_raw_fd()]
    }

    /// Prepares the stopped process for calls.
    pub fn hold(&mut self) -> Result<(), InjectError> {
        let found = Found::read(self.pid, &self.memory)?;
        if found.registers.cs != NATIVE_CODE {
            return Err(InjectError::NotNative { pid: self.pid });
        }
        if read_array(&self.memory, self.instruction).ok() != Some(SYSCALL) {
            return Err(InjectError::NoInstruction { pid: self.pid });
        }
        // The filters are suspended only now. Until it stopped, the process ran, and its filters had to be in force.
        self.trace("suspend the filters", ptrace::suspend_filters(self.pid))?;
        // From here on only the two signals arrive that can't be blocked.
        self.trace("block signals", ptrace::set_signal_mask(self.pid, !0))?;
        self.state = State::Held(found);
        Ok(())
    }

    /// The id of the visited process.
    #[must_use]
    pub fn pid(&self) -> i32 {
        self.pid
    }

    /// Has the process make a system call that doesn't wait. Returns what the call returns.
    ///
    /// # Errors
    /// [`InjectError::Call`] when the call fails. Other errors when the process can't be steered.
    pub fn call(&mut self, number: i64, arguments: [u64; 6]) -> Result<u64, InjectError> {
        let (State::Held(found) | State::Called(found)) = self.state else {
            return Err(trace(self.pid, "steer", io::ErrorKind::NotConnected.into()));
        };
        self.state = State::Called(found);
        let registers = Registers {
            rip: self.instruction,
            rax: number.cast_unsigned(),
            // Tells the kernel that the process is in no call, so that no call is restarted.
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

    /// A duplicate of one of the process's descriptors.
    ///
    /// # Errors
    /// When the process has no such descriptor.
    pub fn fetch(&self, number: i32) -> Result<OwnedFd, InjectError> {
        let fetched = pidfd_getfd(self.process.as_fd(), number, PidfdGetfdFlags::empty());
        self.trace("fetch a descriptor", fetched.map_err(io::Error::from))
    }

    /// Closes one of the process's descriptors.
    ///
    /// # Errors
    /// When the process has no such descriptor.
    pub fn close(&mut self, number: i32) -> Result<(), InjectError> {
        self.call(libc::SYS_close, [number.cast_unsigned().into(), 0, 0, 0, 0, 0]).map(drop)
    }

    /// Reads the process's memory, whatever its protection.
    ///
    /// # Errors
    /// When the process has nothing mapped there.
    pub fn read(&self, address: u64, into: &mut [u8]) -> Result<(), InjectError> {
        self.trace("read memory", self.memory.read_exact_at(into, address))
    }

    /// Writes to the process's memory, whatever its protection.
    ///
    /// # Errors
    /// When the process has nothing mapped there.
    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), InjectError> {
        self.trace("write memory", self.memory.write_all_at(bytes, address))
    }

    /// Puts everything back, and lets the process go.
    pub fn end(mut self) -> Result<(), InjectError> {
        self.leave()
    }

    fn leave(&mut self) -> Result<(), InjectError> {
        match std::mem::replace(&mut self.state, State::Apart) {
            State::Apart => return Ok(()),
            State::Seized => {}
            State::Held(found) => self.unblock(&found)?,
            State::Called(found) => {
                // The process goes to a stop like the one at which it was found. There the kernel decides whether to
                // restart a call.
                self.trace("interrupt", ptrace::interrupt(self.pid))?;
                self.run_to(Resume::Freely, Stop::Trap)?;
                self.put_back(&found)?;
                self.unblock(&found)?;
            }
        }
        self.trace("let go", ptrace::detach(self.pid))
    }

    /// Lets the process run until it has entered the call that it is to make. In a frozen cgroup (version 2) the process
    /// stops for us, but runs no further. Then it is put back to where it was.
    fn enter_call(&mut self, found: Found) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let deadline = Instant::now() + CALL_PATIENCE;
        let mut signal = 0;
        loop {
            self.trace("resume", ptrace::resume(self.pid, Resume::ToCall, signal))?;
            match tracee.await_stop(Some(deadline)) {
                Ok(Stop::Call) => return Ok(()),
                Ok(stop) => signal = passed_on(stop),
                Err(InjectError::Busy { .. }) => break,
                Err(error) => return Err(error),
            }
        }
        self.trace("interrupt", ptrace::interrupt(self.pid))?;
        if tracee.await_stop(None)? == Stop::Call {
            return Ok(());
        }
        self.put_back(&found)?;
        self.state = State::Held(found);
        Err(InjectError::Busy { pid: self.pid })
    }

    /// Whether the process has entered the call that it is to make. Its other threads may have changed its code. Another
    /// call is prevented here, because the process's filters are suspended.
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

    /// Lets the process finish the call that it has entered. If the call waits for something after all, it is interrupted.
    fn leave_call(&self) -> Result<(), InjectError> {
        let mut deadline = Some(Instant::now() + CALL_PATIENCE);
        self.trace("resume", ptrace::resume(self.pid, Resume::ToCall, 0))?;
        loop {
            match self.tracee().await_stop(deadline) {
                Ok(Stop::Call) => return Ok(()),
                Ok(stop) => {
                    self.trace("resume", ptrace::resume(self.pid, Resume::ToCall, passed_on(stop)))?;
                }
                Err(InjectError::Busy { .. }) => {
                    self.trace("interrupt", ptrace::interrupt(self.pid))?;
                    deadline = None;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Puts the registers back. The process must be at a stop like the one at which it was found.
    fn put_back(&self, found: &Found) -> Result<(), InjectError> {
        self.set_registers(&found.registers)?;
        match &found.critical {
            Some((address, pointer)) => self.write(*address, pointer),
            None => Ok(()),
        }
    }

    fn unblock(&self, found: &Found) -> Result<(), InjectError> {
        self.trace("unblock signals", ptrace::set_signal_mask(self.pid, found.mask))
    }

    fn set_registers(&self, registers: &Registers) -> Result<(), InjectError> {
        self.trace("set registers", ptrace::set_registers(self.pid, registers))
    }

    /// Lets the process run until the stop `wanted`, however long that takes. It can't be let go before that.
    fn run_to(&self, how: Resume, wanted: Stop) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let mut signal = 0;
        loop {
            self.trace("resume", ptrace::resume(self.pid, how, signal))?;
            let stop = tracee.await_stop(None)?;
            if stop == wanted {
                return Ok(());
            }
            // A stop signal takes effect when the process has been let go.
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
        // This does something only after a panic in the errand. If it fails, the end of the tracing thread does the rest.
        let _ended = self.leave();
    }
}

pub(super) fn trace(pid: i32, what: &'static str, cause: io::Error) -> InjectError {
    if cause.raw_os_error() == Some(libc::ESRCH) {
        return InjectError::Ended { pid };
    }
    InjectError::Trace { pid, what, cause }
}
