//! Drives a ptrace-stopped thread through injected syscalls.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use dray_linux::process::{duplicate_fd, open_memory, pidfd};
use rustix::fs::OFlags;

use super::instruction::{SYSCALL, find_instruction};
use super::saved_state::{SavedThreadState, read_array};
use super::wait::{Tracee, open_proc_file, signal_to_deliver};
use super::{INJECTED_SYSCALL_TIMEOUT, InjectError, trace_error};
use crate::sys::ptrace::{self, Registers, ResumeMode, StopReason};

/// Code segment selector of 64-bit user code.
const USER_CS_64: u64 = 0x33;

/// A syscall injection session with a process whose main thread is ptrace-stopped.
#[derive(Debug)]
pub struct InjectionSession {
    pid: i32,
    process: OwnedFd,
    memory: File,
    instruction: u64,
    state: SessionState,
}

/// The state of the tracee in a syscall injection session.
#[derive(Debug)]
enum SessionState {
    /// The tracee has not been attached yet, or has been detached.
    Detached,
    /// The tracee is attached and stopped, but unmodified.
    Seized,
    /// The tracee's state is saved, and it is at a ptrace stop where its registers can be restored.
    Prepared(SavedThreadState),
    /// The tracee has executed injected syscalls and must return to an interrupt stop before its
    /// registers are restored.
    Injected(SavedThreadState),
}

impl InjectionSession {
    /// Opens the process's pidfd and memory and finds a `syscall` instruction, without attaching to
    /// it.
    ///
    /// # Errors
    /// Returns `InjectError::Seize` or `Exited` if the process is gone or inaccessible, and
    /// `NoInstruction` if its memory has no `syscall` instruction.
    pub fn open(pid: i32) -> Result<Self, InjectError> {
        Self::open_at(pid, locate_instruction(pid)?)
    }

    /// Like [`Self::open`] with the result of [`locate_instruction`]. Doesn't allocate.
    pub(super) fn open_at(pid: i32, instruction: u64) -> Result<Self, InjectError> {
        let seize = |cause| InjectError::Seize { pid, cause };
        let process = pidfd(pid).map_err(seize)?;
        let memory = open_proc_file(pid, "mem", OFlags::RDWR).map_err(seize)?.into();
        Ok(Self { pid, process, memory, instruction, state: SessionState::Detached })
    }

    /// Attaches to the process with ptrace and stops it without modifying it. `release` runs after
    /// the interrupt, to unblock a process that is waiting in a way that keeps it from stopping.
    ///
    /// # Errors
    /// Fails if attaching or `release` fails, or the process exits or doesn't stop within
    /// `timeout`. The process may then stay attached until the calling thread exits.
    pub fn stop(
        &mut self,
        timeout: Duration,
        release: impl FnOnce() -> Result<(), InjectError>,
    ) -> Result<(), InjectError> {
        let seized = ptrace::seize(self.pid).and_then(|()| ptrace::interrupt(self.pid));
        seized.map_err(|cause| InjectError::Seize { pid: self.pid, cause })?;
        release()?;
        self.tracee().await_first_stop(Instant::now() + timeout)?;
        self.state = SessionState::Seized;

        // If the process has called exec since, the old file shows memory that it no longer has.
        self.memory =
            self.context("open memory", open_proc_file(self.pid, "mem", OFlags::RDWR))?.into();
        Ok(())
    }

    /// Injects syscalls into a process that this thread already traces and that is at a
    /// syscall-exit stop. The process stays attached and stopped.
    ///
    /// # Errors
    /// Fails if `open`, `prepare` or `work` fails, or the tracee's state can't be restored. The
    /// state is restored even if `work` fails.
    pub fn at_syscall_exit<T>(
        pid: i32,
        work: impl FnOnce(&mut Self) -> Result<T, InjectError>,
    ) -> Result<T, InjectError> {
        let mut session = Self::open(pid)?;
        session.prepare()?;
        let done = work(&mut session);

        if let SessionState::Prepared(saved) | SessionState::Injected(saved) =
            std::mem::replace(&mut session.state, SessionState::Detached)
        {
            session.restore_registers(&saved)?;
            session.restore_signal_mask(&saved)?;
        }

        done
    }

    /// Prepares the stopped tracee for injection: saves its state, suspends its seccomp filters and
    /// blocks signals.
    ///
    /// # Errors
    /// Returns `InjectError::Not64Bit` for 32-bit code, `NoInstruction` if the `syscall`
    /// instruction was overwritten, and `Trace` or `Exited` if a ptrace request fails.
    pub fn prepare(&mut self) -> Result<(), InjectError> {
        let saved = SavedThreadState::read(self.pid, &self.memory)?;
        if saved.registers.cs != USER_CS_64 {
            return Err(InjectError::Not64Bit { pid: self.pid });
        }
        if read_array(&self.memory, self.instruction).ok() != Some(SYSCALL) {
            return Err(InjectError::NoInstruction { pid: self.pid });
        }

        // Suspend seccomp only now. The filters had to stay in force while the process was still
        // running.
        self.context("suspend seccomp filters", ptrace::suspend_filters(self.pid))?;
        // From here on, only SIGKILL and SIGSTOP are delivered.
        self.context("block signals", ptrace::set_signal_mask(self.pid, !0))?;
        self.state = SessionState::Prepared(saved);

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
    /// Returns [`InjectError::Syscall`] if the syscall fails, and other variants if the tracee
    /// cannot be controlled.
    pub fn syscall(&mut self, number: i64, arguments: [u64; 6]) -> Result<u64, InjectError> {
        let (SessionState::Prepared(saved) | SessionState::Injected(saved)) = self.state else {
            return Err(trace_error(self.pid, "run a syscall", io::ErrorKind::NotConnected.into()));
        };

        self.state = SessionState::Injected(saved);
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
            ..saved.registers
        };
        self.set_registers(&registers)?;
        self.run_to_syscall_entry(saved)?;

        // Another thread may have changed the code, so that the tracee has entered another syscall.
        // Even a canceled syscall must run to its exit stop.
        let is_intended_call = self.cancel_syscall_unless_intended(&registers)?;
        self.run_to_syscall_exit()?;
        if !is_intended_call {
            return Err(InjectError::NoInstruction { pid: self.pid });
        }

        let after = self.context("read registers", ptrace::registers(self.pid))?;
        // The kernel returns an error as a negated errno.
        match i32::try_from(after.rax.cast_signed()) {
            Ok(negated_errno @ -4095..=-1) => {
                let cause = io::Error::from_raw_os_error(-negated_errno);
                Err(InjectError::Syscall { pid: self.pid, number, cause })
            }
            _ => Ok(after.rax),
        }
    }

    /// Duplicates one of the tracee's descriptors into this process (pidfd_getfd(2)).
    ///
    /// # Errors
    /// Returns `InjectError::Trace` if `number` isn't open in the tracee or this process is out of
    /// descriptors, and `Exited` if the tracee is gone.
    pub fn duplicate_fd(&self, number: i32) -> Result<OwnedFd, InjectError> {
        self.context("duplicate a descriptor", duplicate_fd(&self.process, number))
    }

    /// Moves a descriptor that an injected syscall has returned from the tracee into this process.
    ///
    /// # Errors
    /// Fails if the descriptor can't be duplicated or closed. It is closed in the tracee even if
    /// duplicating it fails.
    pub fn take_fd(&mut self, returned: u64) -> Result<OwnedFd, InjectError> {
        let number = i32::try_from(returned).unwrap_or(-1);
        let duplicate = self.duplicate_fd(number);
        self.close(number).and(duplicate)
    }

    /// Closes one of the tracee's descriptors.
    ///
    /// # Errors
    /// Returns `InjectError::Syscall` if close(2) fails, as for a descriptor that isn't open, and
    /// other variants if the tracee cannot be controlled.
    pub fn close(&mut self, number: i32) -> Result<(), InjectError> {
        self.syscall(libc::SYS_close, [number.cast_unsigned().into(), 0, 0, 0, 0, 0]).map(drop)
    }

    /// Reads the tracee's memory regardless of page protection.
    ///
    /// # Errors
    /// Returns `InjectError::Trace` if the range is not mapped.
    pub fn read(&self, address: u64, into: &mut [u8]) -> Result<(), InjectError> {
        self.context("read memory", self.memory.read_exact_at(into, address))
    }

    /// Writes to the tracee's memory regardless of page protection.
    ///
    /// # Errors
    /// Returns `InjectError::Trace` if the range is not mapped, or is shared and read-only. A part
    /// of `bytes` may already be written.
    pub fn write(&self, address: u64, bytes: &[u8]) -> Result<(), InjectError> {
        self.context("write memory", self.memory.write_all_at(bytes, address))
    }

    /// Restores the tracee's saved state and detaches from it.
    ///
    /// # Errors
    /// Returns `InjectError::Exited` if the tracee is gone, and `Trace` if a ptrace request fails.
    /// The tracee may then stay attached, with its state only partly restored.
    pub fn finish(mut self) -> Result<(), InjectError> {
        self.restore_and_detach()
    }

    /// Injects syscalls into a process that this thread has seized and interrupted. The process
    /// stays attached and stopped.
    ///
    /// # Errors
    /// Fails if `open`, `prepare` or `work` fails, or the tracee's state can't be restored. The
    /// state is restored even if `work` fails.
    pub fn while_stopped<E: From<InjectError>>(
        pid: i32,
        work: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut session = Self::open(pid)?;
        session.prepare()?;
        let done = work(&mut session);
        session.restore()?;
        done
    }

    fn restore_and_detach(&mut self) -> Result<(), InjectError> {
        if matches!(self.state, SessionState::Detached) {
            return Ok(());
        }
        self.restore()?;
        self.context("detach", ptrace::detach(self.pid))
    }

    /// Gives the tracee its saved state back, and ends the session without detaching.
    fn restore(&mut self) -> Result<(), InjectError> {
        match std::mem::replace(&mut self.state, SessionState::Detached) {
            SessionState::Detached | SessionState::Seized => Ok(()),
            SessionState::Prepared(saved) => self.restore_signal_mask(&saved),
            SessionState::Injected(saved) => {
                // Bring the tracee to an interrupt stop like the initial one, where the kernel
                // decides whether to restart its original syscall.
                self.context("interrupt the thread", ptrace::interrupt(self.pid))?;
                self.run_to(ResumeMode::Continue, StopReason::Trap)?;
                self.restore_registers(&saved)?;
                self.restore_signal_mask(&saved)
            }
        }
    }

    /// Runs the tracee until it enters the injected syscall. In a frozen v2 cgroup, the tracee
    /// stops for ptrace but makes no progress; its registers are then restored and this fails.
    fn run_to_syscall_entry(&mut self, saved: SavedThreadState) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let deadline = Instant::now() + INJECTED_SYSCALL_TIMEOUT;
        // Each resume delivers the signal that caused the previous stop. Zero is none.
        let mut signal = 0;
        loop {
            self.resume(ResumeMode::UntilSyscall, signal)?;
            match tracee.await_stop(Some(deadline)) {
                Ok(StopReason::Syscall) => return Ok(()),
                Ok(stop) => signal = signal_to_deliver(stop),
                Err(InjectError::Busy { .. }) => break,
                Err(error) => return Err(error),
            }
        }

        // The deadline has passed. Stop the tracee, which may have entered the syscall just now.
        self.context("interrupt the thread", ptrace::interrupt(self.pid))?;
        if tracee.await_stop(None)? == StopReason::Syscall {
            return Ok(());
        }

        self.restore_registers(&saved)?;
        self.state = SessionState::Prepared(saved);
        Err(InjectError::Busy { pid: self.pid })
    }

    /// Returns whether the tracee entered the intended syscall; its other threads may have changed
    /// its code. Any other syscall is canceled here, because the tracee's seccomp filters are
    /// suspended.
    fn cancel_syscall_unless_intended(&self, wanted: &Registers) -> Result<bool, InjectError> {
        let found = self.context("read registers", ptrace::registers(self.pid))?;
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
    fn run_to_syscall_exit(&self) -> Result<(), InjectError> {
        let mut deadline = Some(Instant::now() + INJECTED_SYSCALL_TIMEOUT);
        self.resume(ResumeMode::UntilSyscall, 0)?;
        loop {
            match self.tracee().await_stop(deadline) {
                Ok(StopReason::Syscall) => return Ok(()),
                Ok(stop) => self.resume(ResumeMode::UntilSyscall, signal_to_deliver(stop))?,
                Err(InjectError::Busy { .. }) => {
                    self.context("interrupt the thread", ptrace::interrupt(self.pid))?;
                    deadline = None;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Restores the saved registers and rseq pointer. The tracee must be at the same kind of ptrace
    /// stop as when they were saved.
    fn restore_registers(&self, saved: &SavedThreadState) -> Result<(), InjectError> {
        self.set_registers(&saved.registers)?;
        if let Some((address, pointer)) = saved.rseq_cs {
            self.write(address, &pointer)?;
        }
        Ok(())
    }

    fn restore_signal_mask(&self, saved: &SavedThreadState) -> Result<(), InjectError> {
        self.context("restore the signal mask", ptrace::set_signal_mask(self.pid, saved.mask))
    }

    fn set_registers(&self, registers: &Registers) -> Result<(), InjectError> {
        self.context("set registers", ptrace::set_registers(self.pid, registers))
    }

    /// Runs the tracee until it reaches the stop `wanted`. There is no timeout, because detaching
    /// earlier is not possible.
    fn run_to(&self, how: ResumeMode, wanted: StopReason) -> Result<(), InjectError> {
        let tracee = self.tracee();
        let mut signal = 0;
        loop {
            self.resume(how, signal)?;
            let stop = tracee.await_stop(None)?;
            if stop == wanted {
                return Ok(());
            }
            // A stop signal takes effect after detaching.
            signal = signal_to_deliver(stop);
        }
    }

    fn resume(&self, how: ResumeMode, signal: i32) -> Result<(), InjectError> {
        self.context("resume the thread", ptrace::resume(self.pid, how, signal))
    }

    fn tracee(&self) -> Tracee<'_> {
        Tracee { pid: self.pid, process: &self.process }
    }

    /// Adds the tracee's PID and `operation`, a verb phrase, to the error of an access to the
    /// tracee.
    ///
    /// # Errors
    /// Turns `ESRCH` into `InjectError::Exited`, and any other error into `InjectError::Trace`.
    pub fn context<T>(
        &self,
        operation: &'static str,
        done: io::Result<T>,
    ) -> Result<T, InjectError> {
        done.map_err(|cause| trace_error(self.pid, operation, cause))
    }
}

impl Drop for InjectionSession {
    fn drop(&mut self) {
        // Has an effect only if the session's callback panicked. If it fails, the tracer thread's
        // exit detaches the tracee.
        let _ended = self.restore_and_detach();
    }
}

/// Searches for a `syscall` instruction while the process is still running, to shorten its pause.
/// It is verified again once the process has stopped.
pub(super) fn locate_instruction(pid: i32) -> Result<u64, InjectError> {
    let memory = open_memory(pid).map_err(|cause| InjectError::Seize { pid, cause })?;
    find_instruction(pid, &memory)
}
