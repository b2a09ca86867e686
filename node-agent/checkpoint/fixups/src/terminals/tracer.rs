//! Traces the processes that CRIU is restoring until each terminal is attached to its session leader and
//! handed to CRIU.
//!
//! At that stage, the processes are still running CRIU's code. Three kinds of syscalls are intercepted:
//!
//! | syscall | what CRIU does | what the tracer does |
//! | --- | --- | --- |
//! | `clone3`, `getpgrp` | forks a child; has forked all children | first makes init create the terminals, or a leader acquire its own |
//! | `openat` of `ptmx` | creates terminals until one has the wanted index | returns our masters instead, lowest index first |
//! | `ioctl(TIOCSPTLCK)` | keeps the terminal that it created last | closes our copy of that master |
//!
//! A process stops at syscalls only while one of those is still expected from it. When the tracer thread
//! exits, the kernel detaches from all processes.

use super::syscalls::{self, PTMX_PATH, TerminalIoctl};
use super::{Terminal, TerminalError};
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use nix::unistd::{Pid, getsid};
use rustix::fs::{OFlags, fcntl_setfl};

use super::TerminalError::{Mismatch, Trace};
use checkpoint_memory::dirty::process::container_pid;
use checkpoint_process::inject::{InjectError, InjectionSession};
use checkpoint_process::sys::ptrace::{self, Registers, ResumeMode, StopReason};

/// The highest pseudoterminal index (under `/dev/pts`) that CRIU can dump.
const PTY_INDEX_MAX: u32 = 1000;

/// Length of the x86-64 `syscall` instruction.
const SYSCALL_BYTES: u64 = 2;

/// Pseudoterminal master or slave descriptors, keyed by the index under `/dev/pts`.
type TerminalFds = BTreeMap<u32, OwnedFd>;

/// Handle to the thread that traces restored processes to set up their terminals.
pub(super) struct TracerThread {
    slaves: mpsc::Receiver<Result<TerminalFds, TerminalError>>,
    thread: JoinHandle<()>,
}

/// State of the thread that ptraces restored processes to set up their terminals. PIDs are in the container's
/// PID namespace.
#[derive(Default)]
struct Tracer {
    /// Pseudoterminals that the restored init process has yet to create.
    to_create: Vec<Terminal>,
    /// Terminal index by PID, for session leaders that have yet to acquire their controlling terminal.
    leaders: BTreeMap<i32, u32>,
    /// Pseudoterminals that were created in advance and not yet handed to CRIU, with their masters, by index.
    masters: BTreeMap<u32, (Terminal, OwnedFd)>,
    /// For each process, the index of the pseudoterminal most recently substituted as the result of CRIU's
    /// open of `ptmx`.
    offered: BTreeMap<i32, u32>,
    slaves: TerminalFds,
}

/// A traced process that is stopped at syscall entry.
struct SyscallEntry {
    /// Host PID.
    pid: i32,
    registers: Registers,
}

impl TracerThread {
    /// Starts ptracing a restored container's init process while CRIU waits in its `post-setup-namespaces`
    /// hook.
    pub(super) fn start(init: i32, terminals: Vec<Terminal>) -> Result<Self, TerminalError> {
        let is_in_order = terminals.is_sorted_by(|one, next| one.number < next.number);
        if !is_in_order || terminals.iter().any(|terminal| terminal.number > PTY_INDEX_MAX) {
            return Err(Mismatch);
        }
        let ((seized_sender, seized), (slaves_sender, slaves)) = (mpsc::channel(), mpsc::channel());
        let trace = move || {
            // If the receiver is gone, the restore has already failed for another reason.
            let _sent = seized_sender.send(ptrace::seize(init).and_then(|()| ptrace::interrupt(init)));
            let _sent = slaves_sender.send(Tracer { to_create: terminals, ..Tracer::default() }.run());
        };
        let thread = thread::Builder::new().name("terminals".to_owned()).spawn(trace).map_err(Trace)?;
        seized.recv().map_err(io::Error::other).flatten().map_err(Trace)?;
        Ok(Self { slaves, thread })
    }

    /// Joins the ptrace thread and returns the slave descriptors of the restored controlling terminals. Call
    /// this in CRIU's `post-restore` hook.
    pub(super) fn finish(self) -> Result<TerminalFds, TerminalError> {
        // The thread sends its result before detaching from the last process. If there is no result yet, it
        // is waiting for a syscall that will never come, and exits when the processes are killed.
        let slaves = self.slaves.try_recv().map_err(|_| Mismatch)?;
        self.thread.join().map_err(|_| Trace(io::Error::other("the tracing thread panicked")))?;
        slaves
    }
}

impl Tracer {
    fn run(mut self) -> Result<TerminalFds, TerminalError> {
        let mut numbers = BTreeMap::new();
        loop {
            let (pid, stop) = ptrace::await_any().map_err(Trace)?;
            // Each process first stops with a trap.
            if stop == StopReason::Trap {
                numbers.insert(pid, container_pid(pid).map_err(Trace)?);
            }
            let process = numbers.get(&pid).copied().flatten().map_or(0, u32::cast_signed);
            if stop == StopReason::Syscall
                && let Some(call) = SyscallEntry::entered(pid).map_err(Trace)?
            {
                self.on_syscall(process, &call)?;
            }
            if self.to_create.is_empty() && self.leaders.is_empty() && self.masters.is_empty() {
                return Ok(self.slaves);
            }
            let how = if self.needs_syscall_stops(process) {
                ResumeMode::UntilSyscall
            } else {
                ResumeMode::Continue
            };
            let signal = if let StopReason::Signal(signal) = stop { signal } else { 0 };
            ptrace::resume(pid, how, signal).map_err(Trace)?;
        }
    }

    /// Returns whether a syscall of this restored process may still need intercepting to set up terminals.
    /// Until the terminals are created, only the container's init process is traced.
    fn needs_syscall_stops(&self, process: i32) -> bool {
        let opens = self.masters.values().any(|(terminal, _)| terminal.openers.contains(&process));
        opens || !self.to_create.is_empty() || self.leaders.contains_key(&process)
    }

    fn on_syscall(&mut self, process: i32, call: &SyscallEntry) -> Result<(), TerminalError> {
        match call.registers.orig_rax.cast_signed() {
            libc::SYS_clone3 | libc::SYS_getpgrp if !self.to_create.is_empty() => self.create_terminals(call),
            // CRIU forks the children that belong to the inherited session before it creates the new session.
            libc::SYS_clone3 | libc::SYS_getpgrp if call.is_from_session_leader() => {
                self.assign_terminal(process, call)
            }
            libc::SYS_openat if call.opens_ptmx() => self.offer(process, call),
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
                self.slaves
                    .insert(terminal.number, syscalls::open_slave(&master, terminal.size).map_err(Trace)?);
                self.leaders.insert(session.leader, terminal.number);
            }
            self.masters.insert(terminal.number, (terminal, master));
        }
        Ok(())
    }

    fn assign_terminal(&mut self, leader: i32, call: &SyscallEntry) -> Result<(), TerminalError> {
        let slave = self.leaders.remove(&leader).and_then(|number| self.slaves.get(&number));
        slave.map_or(Ok(()), |slave| {
            call.inject_before(|session| {
                syscalls::inject_ioctl(session, slave, TerminalIoctl::SetControlling)
            })
        })
    }

    fn offer(&mut self, process: i32, call: &SyscallEntry) -> Result<(), TerminalError> {
        let first = self.offered.get(&process).map_or(0, |last| last + 1);
        let next = self.masters.range(first..).find(|(_, (terminal, _))| terminal.openers.contains(&process));
        let (number, (_, master)) = next.ok_or(Mismatch)?;
        self.offered.insert(process, *number);
        fcntl_setfl(master, call.open_flags()).map_err(|errno| Trace(errno.into()))?;
        let fd = call.inject_instead(|session| session.install_fd(master.as_fd()))?;
        call.set_resume_registers(Registers { rax: fd.cast_unsigned().into(), ..call.registers })
    }
}

impl SyscallEntry {
    /// Returns the syscall that a stopped process is entering, or `None` at a syscall exit.
    fn entered(pid: i32) -> io::Result<Option<Self>> {
        let registers = ptrace::registers(pid)?;
        Ok((registers.rax.cast_signed() == -i64::from(libc::ENOSYS)).then_some(Self { pid, registers }))
    }

    fn is_from_session_leader(&self) -> bool {
        let pid = Pid::from_raw(self.pid);
        getsid(Some(pid)) == Ok(pid)
    }

    /// Returns whether this syscall opens `ptmx`. CRIU opens all terminals with `O_NOCTTY`, using paths
    /// without the leading slash.
    fn opens_ptmx(&self) -> bool {
        let mut path = [0; PTMX_PATH.len() - 1];
        let mut read =
            || File::open(format!("/proc/{}/mem", self.pid))?.read_exact_at(&mut path, self.registers.rsi);
        self.open_flags().contains(OFlags::NOCTTY) && read().is_ok() && path == PTMX_PATH[1..]
    }

    fn open_flags(&self) -> OFlags {
        OFlags::from_bits_retain(u32::try_from(self.registers.rdx).unwrap_or(0))
    }

    /// Runs `work` to inject syscalls into the ptraced process, then makes it re-enter the intercepted
    /// syscall.
    fn inject_before<T>(
        &self,
        work: impl FnOnce(&mut InjectionSession) -> Result<T, InjectError>,
    ) -> Result<T, TerminalError> {
        let done = self.inject_instead(work);
        let Registers { rip, orig_rax, .. } = self.registers;
        // Re-enter even if injection failed, so that CRIU reaches `post-restore`, where the failure is
        // reported.
        self.set_resume_registers(Registers { rip: rip - SYSCALL_BYTES, rax: orig_rax, ..self.registers })?;
        done
    }

    /// Skips the ptraced process's intercepted syscall and runs `work` to inject other syscalls instead.
    fn inject_instead<T>(
        &self,
        work: impl FnOnce(&mut InjectionSession) -> Result<T, InjectError>,
    ) -> Result<T, TerminalError> {
        self.set_resume_registers(self.registers)?;
        ptrace::resume(self.pid, ResumeMode::UntilSyscall, 0)
            .and_then(|()| ptrace::await_stop(self.pid))
            .map_err(Trace)?;
        let done = InjectionSession::at_syscall_exit(self.pid, work)?;
        // Each injection session overwrites the ptrace options. The first session precedes the first fork.
        ptrace::follow_forks(self.pid).map_err(Trace)?;
        Ok(done)
    }

    /// Sets the registers with which the process resumes, and marks it as not being in a syscall.
    fn set_resume_registers(&self, registers: Registers) -> Result<(), TerminalError> {
        ptrace::set_registers(self.pid, &Registers { orig_rax: u64::MAX, ..registers }).map_err(Trace)
    }
}
