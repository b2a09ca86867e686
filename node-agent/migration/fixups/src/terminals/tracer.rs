//! Traces the processes that CRIU is restoring until each terminal is attached to its session
//! leader and handed to CRIU.
//!
//! At that stage, the processes are still running CRIU's code. Three kinds of syscalls are
//! intercepted:
//!
//! - `clone3` and `getpgrp`: CRIU forks a child, or has forked all children. The tracer first makes
//!   init create the terminals, or a leader acquire its own.
//! - `openat` of `ptmx`: CRIU creates terminals until one has the wanted index. The tracer returns
//!   our masters instead, lowest index first.
//! - `ioctl(TIOCSPTLCK)`: CRIU keeps the terminal that it created last. The tracer closes our copy
//!   of that master.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

use dray_process::inject::{InjectError, InjectionSession};
use dray_process::sys::ptrace::{self, Registers, ResumeMode};
use nix::unistd::{Pid, getsid};
use rustix::fs::{OFlags, fcntl_setfl};

use super::TerminalError::{Mismatch, Trace};
use super::syscalls::{self, PTMX_PATH, TerminalIoctl};
use super::{Terminal, TerminalError};
use crate::syscall_entry::SyscallEntry;

/// The highest pseudoterminal index (under `/dev/pts`) that CRIU can dump.
const PTY_INDEX_MAX: u32 = 1000;

/// Length of the x86-64 `syscall` instruction.
const SYSCALL_BYTES: u64 = 2;

/// Pseudoterminal master or slave descriptors, keyed by the index under `/dev/pts`.
type TerminalFds = BTreeMap<u32, OwnedFd>;

/// The progress of setting up terminals in restored processes. PIDs are in the container's PID
/// namespace.
#[derive(Default)]
pub(crate) struct TerminalSetup {
    /// Pseudoterminals that the restored init process has yet to create.
    to_create: Vec<Terminal>,
    /// Terminal index by PID, for session leaders that have yet to acquire their controlling
    /// terminal.
    leaders: BTreeMap<i32, u32>,
    /// Pseudoterminals that were created in advance and not yet handed to CRIU, with their masters,
    /// by index.
    masters: BTreeMap<u32, (Terminal, OwnedFd)>,
    /// For each process, the index of the pseudoterminal most recently substituted as the result of
    /// CRIU's open of `ptmx`.
    offered: BTreeMap<i32, u32>,
    pub(super) slaves: TerminalFds,
}

impl TerminalSetup {
    pub(crate) fn new(terminals: &[Terminal]) -> Result<Self, TerminalError> {
        if terminals.iter().all(|terminal| terminal.session.is_none()) {
            return Ok(Self::default());
        }

        let is_in_order = terminals.is_sorted_by(|one, next| one.number < next.number);
        if !is_in_order || terminals.iter().any(|terminal| terminal.number > PTY_INDEX_MAX) {
            return Err(Mismatch);
        }

        Ok(Self { to_create: terminals.to_vec(), ..Self::default() })
    }

    pub(crate) fn is_done(&self) -> bool {
        self.to_create.is_empty() && self.leaders.is_empty() && self.masters.is_empty()
    }

    /// Returns whether a syscall of this restored process may still need intercepting to set up
    /// terminals. Until the terminals are created, only the container's init process is traced.
    pub(crate) fn needs_syscall_stops(&self, process: i32) -> bool {
        let opens = self.masters.values().any(|(terminal, _)| terminal.openers.contains(&process));
        opens || !self.to_create.is_empty() || self.leaders.contains_key(&process)
    }

    /// Handles a syscall that a restored process is entering, as the module's comment describes.
    /// `process` is its PID in the container.
    pub(crate) fn on_syscall(
        &mut self,
        process: i32,
        call: &SyscallEntry,
    ) -> Result<(), TerminalError> {
        match call.registers.orig_rax.cast_signed() {
            // The first of these syscalls comes from init, which is made to create all terminals.
            libc::SYS_clone3 | libc::SYS_getpgrp if !self.to_create.is_empty() => {
                self.create_terminals(call)
            }
            // A process can acquire its terminal only once it leads its session. It first forks the
            // children that belong to its inherited session, so those forks are let through.
            libc::SYS_clone3 | libc::SYS_getpgrp if call.is_from_session_leader() => {
                self.assign_terminal(process, call)
            }
            libc::SYS_openat if call.opens_ptmx() => self.substitute_master(process, call),
            // CRIU unlocks the terminal that it keeps, so our copy of that master is no longer
            // needed.
            libc::SYS_ioctl if call.registers.rsi == libc::TIOCSPTLCK => {
                if let Some(number) = self.offered.remove(&process) {
                    self.masters.remove(&number);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn create_terminals(&mut self, call: &SyscallEntry) -> Result<(), TerminalError> {
        let last = self.to_create.last().map_or(0, |terminal| terminal.number);
        let mut made = call.inject_before(|session| syscalls::create_terminals(session, last))?;
        for terminal in self.to_create.drain(..) {
            let master = made.remove(&terminal.number).ok_or(Mismatch)?;
            if let Some(session) = &terminal.session {
                self.slaves.insert(
                    terminal.number,
                    syscalls::open_slave(&master, terminal.size).map_err(Trace)?,
                );
                self.leaders.insert(session.leader, terminal.number);
            }
            self.masters.insert(terminal.number, (terminal, master));
        }

        Ok(())
    }

    fn assign_terminal(&mut self, leader: i32, call: &SyscallEntry) -> Result<(), TerminalError> {
        let slave = self.leaders.remove(&leader).and_then(|number| self.slaves.get(&number));
        let Some(slave) = slave else { return Ok(()) };

        call.inject_before(|session| {
            syscalls::inject_ioctl(session, slave, TerminalIoctl::SetControlling)
        })
    }

    fn substitute_master(
        &mut self,
        process: i32,
        call: &SyscallEntry,
    ) -> Result<(), TerminalError> {
        let first = self.offered.get(&process).map_or(0, |last| last + 1);
        let next = self
            .masters
            .range(first..)
            .find(|(_, (terminal, _))| terminal.openers.contains(&process));
        let (number, (_, master)) = next.ok_or(Mismatch)?;
        self.offered.insert(process, *number);
        fcntl_setfl(master, call.open_flags()).map_err(|errno| Trace(errno.into()))?;
        let fd = call.inject_instead(|session| session.install_fd(master.as_fd()))?;
        call.set_resume_registers(Registers { rax: fd.cast_unsigned().into(), ..call.registers })
    }
}

impl SyscallEntry {
    fn is_from_session_leader(&self) -> bool {
        let pid = Pid::from_raw(self.pid);
        getsid(Some(pid)) == Ok(pid)
    }

    /// Returns whether this syscall opens `ptmx`. CRIU opens all terminals with `O_NOCTTY`, using
    /// paths without the leading slash.
    fn opens_ptmx(&self) -> bool {
        let mut path = [0; PTMX_PATH.len() - 1];
        let mut read = || {
            File::open(format!("/proc/{}/mem", self.pid))?
                .read_exact_at(&mut path, self.registers.rsi)
        };
        self.open_flags().contains(OFlags::NOCTTY) && read().is_ok() && path == PTMX_PATH[1..]
    }

    fn open_flags(&self) -> OFlags {
        OFlags::from_bits_retain(u32::try_from(self.registers.rdx).unwrap_or(0))
    }

    /// Runs `work` to inject syscalls into the ptraced process, then makes it re-enter the
    /// intercepted syscall.
    fn inject_before<T>(
        &self,
        work: impl FnOnce(&mut InjectionSession) -> Result<T, InjectError>,
    ) -> Result<T, TerminalError> {
        let done = self.inject_instead(work);
        let Registers { rip, orig_rax, .. } = self.registers;
        // Re-enter even if injection failed, so that CRIU reaches `post-restore`, where the failure
        // is reported.
        self.set_resume_registers(Registers {
            rip: rip - SYSCALL_BYTES,
            rax: orig_rax,
            ..self.registers
        })?;

        done
    }

    /// Skips the ptraced process's intercepted syscall and runs `work` to inject other syscalls
    /// instead.
    fn inject_instead<T>(
        &self,
        work: impl FnOnce(&mut InjectionSession) -> Result<T, InjectError>,
    ) -> Result<T, TerminalError> {
        self.set_resume_registers(self.registers)?;
        ptrace::resume(self.pid, ResumeMode::UntilSyscall, 0)
            .and_then(|()| ptrace::await_stop(self.pid))
            .map_err(Trace)?;

        let done = InjectionSession::at_syscall_exit(self.pid, work)?;
        // Each injection session overwrites the ptrace options. The first session precedes the
        // first fork.
        ptrace::follow_forks(self.pid).map_err(Trace)?;
        Ok(done)
    }

    /// Sets the registers with which the process resumes, and marks it as not being in a syscall.
    fn set_resume_registers(&self, registers: Registers) -> Result<(), TerminalError> {
        ptrace::set_registers(self.pid, &Registers { orig_rax: u64::MAX, ..registers })
            .map_err(Trace)
    }
}
