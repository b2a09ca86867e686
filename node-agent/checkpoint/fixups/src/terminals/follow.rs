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

use super::calls::{self, MULTIPLEXER, Request};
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

use super::TerminalError::{Follow, Misfit};
use checkpoint_memory::dirty::process::number_inside;
use checkpoint_process::inject::{InjectError, Visit};
use checkpoint_process::sys::ptrace::{self, Registers, Resume, Stop};

/// The highest terminal index that CRIU can dump.
const LAST_NUMBER: u32 = 1000;

/// Length of the x86-64 `syscall` instruction.
const SYSCALL_BYTES: u64 = 2;

/// Master or slave descriptors, keyed by terminal index.
type Ends = BTreeMap<u32, OwnedFd>;

/// Handle to the thread that traces restored processes to set up their terminals.
pub(super) struct Following {
    slaves: mpsc::Receiver<Result<Ends, TerminalError>>,
    thread: JoinHandle<()>,
}

/// State of the terminal tracer thread. PIDs are in the container's PID namespace.
#[derive(Default)]
struct Tracer {
    /// Terminals that init has yet to create.
    unmade: Vec<Terminal>,
    /// Terminal index by PID, for session leaders that have yet to acquire their controlling terminal.
    leaders: BTreeMap<i32, u32>,
    /// Terminals not yet handed to CRIU, with their masters.
    masters: BTreeMap<u32, (Terminal, OwnedFd)>,
    /// Index of the terminal most recently offered to each process.
    offered: BTreeMap<i32, u32>,
    slaves: Ends,
}

/// A traced process that is stopped at syscall entry.
struct Call {
    /// Host PID.
    pid: i32,
    registers: Registers,
}

impl Following {
    /// Starts tracing a restored init while CRIU waits in `post-setup-namespaces`.
    pub(super) fn begin(init: i32, terminals: Vec<Terminal>) -> Result<Self, TerminalError> {
        let is_in_order = terminals.is_sorted_by(|one, next| one.number < next.number);
        if !is_in_order || terminals.iter().any(|terminal| terminal.number > LAST_NUMBER) {
            return Err(Misfit);
        }
        let ((tell_seized, seized), (tell_slaves, slaves)) = (mpsc::channel(), mpsc::channel());
        let trace = move || {
            // If the receiver is gone, the restore has already failed for another reason.
            let _unheard = tell_seized.send(ptrace::seize(init).and_then(|()| ptrace::interrupt(init)));
            let _unheard = tell_slaves.send(Tracer { unmade: terminals, ..Tracer::default() }.run());
        };
        let thread = thread::Builder::new().name("terminals".to_owned()).spawn(trace).map_err(Follow)?;
        seized.recv().map_err(io::Error::other).flatten().map_err(Follow)?;
        Ok(Self { slaves, thread })
    }

    /// Joins the tracer thread and returns the slaves of the controlling terminals. Call this in
    /// `post-restore`.
    pub(super) fn end(self) -> Result<Ends, TerminalError> {
        // The thread sends its result before detaching from the last process. If there is no result yet, it
        // is waiting for a syscall that will never come, and exits when the processes are killed.
        let slaves = self.slaves.try_recv().map_err(|_| Misfit)?;
        self.thread.join().map_err(|_| Follow(io::Error::other("the tracing thread panicked")))?;
        slaves
    }
}

impl Tracer {
    fn run(mut self) -> Result<Ends, TerminalError> {
        let mut numbers = BTreeMap::new();
        loop {
            let (pid, stop) = ptrace::await_any().map_err(Follow)?;
            // Each process first stops with a trap.
            if stop == Stop::Trap {
                numbers.insert(pid, number_inside(pid).map_err(Follow)?);
            }
            let process = numbers.get(&pid).copied().flatten().map_or(0, u32::cast_signed);
            if stop == Stop::Call
                && let Some(call) = Call::entered(pid).map_err(Follow)?
            {
                self.on_call(process, &call)?;
            }
            if self.unmade.is_empty() && self.leaders.is_empty() && self.masters.is_empty() {
                return Ok(self.slaves);
            }
            let how = if self.awaits(process) { Resume::ToCall } else { Resume::Freely };
            let signal = if let Stop::Signal(signal) = stop { signal } else { 0 };
            ptrace::resume(pid, how, signal).map_err(Follow)?;
        }
    }

    /// Returns whether a syscall of this process may still need intercepting. Until the terminals are
    /// created, only init is traced.
    fn awaits(&self, process: i32) -> bool {
        let opens = self.masters.values().any(|(terminal, _)| terminal.openers.contains(&process));
        opens || !self.unmade.is_empty() || self.leaders.contains_key(&process)
    }

    fn on_call(&mut self, process: i32, call: &Call) -> Result<(), TerminalError> {
        match call.registers.orig_rax.cast_signed() {
            libc::SYS_clone3 | libc::SYS_getpgrp if !self.unmade.is_empty() => self.make(call),
            // CRIU forks the children that belong to the inherited session before it creates the new session.
            libc::SYS_clone3 | libc::SYS_getpgrp if call.is_of_leader() => self.give(process, call),
            libc::SYS_openat if call.opens_multiplexer() => self.offer(process, call),
            libc::SYS_ioctl if call.registers.rsi == libc::TIOCSPTLCK => {
                if let Some(number) = self.offered.remove(&process) {
                    self.masters.remove(&number);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn make(&mut self, call: &Call) -> Result<(), TerminalError> {
        let last = self.unmade.last().map_or(0, |terminal| terminal.number);
        let mut made = call.put_off(|visit| calls::make_terminals(visit, last))?;
        for terminal in self.unmade.drain(..) {
            let master = made.remove(&terminal.number).ok_or(Misfit)?;
            if let Some(session) = &terminal.session {
                self.slaves
                    .insert(terminal.number, calls::open_slave(&master, terminal.size).map_err(Follow)?);
                self.leaders.insert(session.leader, terminal.number);
            }
            self.masters.insert(terminal.number, (terminal, master));
        }
        Ok(())
    }

    fn give(&mut self, leader: i32, call: &Call) -> Result<(), TerminalError> {
        let slave = self.leaders.remove(&leader).and_then(|number| self.slaves.get(&number));
        slave.map_or(Ok(()), |slave| call.put_off(|visit| calls::ask(visit, slave, Request::Take)))
    }

    fn offer(&mut self, process: i32, call: &Call) -> Result<(), TerminalError> {
        let first = self.offered.get(&process).map_or(0, |last| last + 1);
        let next = self.masters.range(first..).find(|(_, (terminal, _))| terminal.openers.contains(&process));
        let (number, (_, master)) = next.ok_or(Misfit)?;
        self.offered.insert(process, *number);
        fcntl_setfl(master, call.open_flags()).map_err(|errno| Follow(errno.into()))?;
        let fd = call.skip(|visit| visit.hand_over(master.as_fd()))?;
        call.go_on(Registers { rax: fd.cast_unsigned().into(), ..call.registers })
    }
}

impl Call {
    /// Returns the syscall that a stopped process is entering, or `None` at a syscall exit.
    fn entered(pid: i32) -> io::Result<Option<Self>> {
        let registers = ptrace::registers(pid)?;
        Ok((registers.rax.cast_signed() == -i64::from(libc::ENOSYS)).then_some(Self { pid, registers }))
    }

    fn is_of_leader(&self) -> bool {
        let pid = Pid::from_raw(self.pid);
        getsid(Some(pid)) == Ok(pid)
    }

    /// Returns whether this syscall opens `ptmx`. CRIU opens all terminals with `O_NOCTTY`, using paths
    /// without the leading slash.
    fn opens_multiplexer(&self) -> bool {
        let mut path = [0; MULTIPLEXER.len() - 1];
        let mut read =
            || File::open(format!("/proc/{}/mem", self.pid))?.read_exact_at(&mut path, self.registers.rsi);
        self.open_flags().contains(OFlags::NOCTTY) && read().is_ok() && path == MULTIPLEXER[1..]
    }

    fn open_flags(&self) -> OFlags {
        OFlags::from_bits_retain(u32::try_from(self.registers.rdx).unwrap_or(0))
    }

    /// Runs `errand` to inject syscalls, then makes the process re-enter the intercepted syscall.
    fn put_off<T>(
        &self,
        errand: impl FnOnce(&mut Visit) -> Result<T, InjectError>,
    ) -> Result<T, TerminalError> {
        let done = self.skip(errand);
        let Registers { rip, orig_rax, .. } = self.registers;
        // Re-enter even if injection failed, so that CRIU reaches `post-restore`, where the failure is
        // reported.
        self.go_on(Registers { rip: rip - SYSCALL_BYTES, rax: orig_rax, ..self.registers })?;
        done
    }

    /// Skips the intercepted syscall and runs `errand` to inject syscalls instead.
    fn skip<T>(&self, errand: impl FnOnce(&mut Visit) -> Result<T, InjectError>) -> Result<T, TerminalError> {
        self.go_on(self.registers)?;
        ptrace::resume(self.pid, Resume::ToCall, 0)
            .and_then(|()| ptrace::await_stop(self.pid))
            .map_err(Follow)?;
        let done = Visit::between_calls(self.pid, errand)?;
        // Each injection session overwrites the ptrace options. The first session precedes the first fork.
        ptrace::follow_forks(self.pid).map_err(Follow)?;
        Ok(done)
    }

    /// Sets the registers with which the process resumes, and marks it as not being in a syscall.
    fn go_on(&self, registers: Registers) -> Result<(), TerminalError> {
        ptrace::set_registers(self.pid, &Registers { orig_rax: u64::MAX, ..registers }).map_err(Follow)
    }
}
