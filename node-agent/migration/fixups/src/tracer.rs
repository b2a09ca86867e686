//! Traces the processes that CRIU is restoring, to correct some of their syscalls. A process can
//! have only one tracer, so terminals and zombies share this one. Most restores need none.
//!
//! The processes still run CRIU's code. Each stops at syscalls only while a correction is expected
//! in it. When the tracer thread exits, the kernel detaches from all processes.

use std::collections::BTreeMap;
use std::io;
use std::sync::mpsc;
use std::thread::{self, JoinHandle};

use dray_memory::dirty::process::container_pid;
use dray_process::freezer::Freezer;
use dray_process::sys::ptrace::{self, ResumeMode, StopReason};
use thiserror::Error;

use crate::syscall_entry::SyscallEntry;
use crate::terminals::{self, Terminal, TerminalError, TerminalSetup};
use crate::zombies::PendingExits;

/// An error correcting the syscalls of processes that are being restored.
#[derive(Debug, Error)]
pub enum RestoreTraceError {
    #[error("failed to trace the restored processes")]
    Trace(#[from] io::Error),
    #[error(transparent)]
    Terminal(#[from] TerminalError),
}

/// Handle to the thread that traces the processes of one restore.
pub struct RestoreTracer {
    result: mpsc::Receiver<Result<TerminalSetup, RestoreTraceError>>,
    thread: JoinHandle<()>,
}

impl RestoreTracer {
    /// Starts tracing, unless there is nothing to correct. `zombies` has the wait(2) status of each
    /// zombie. Call this in CRIU's `post-setup-namespaces` hook.
    ///
    /// # Errors
    /// Returns `Terminal` if the terminals' numbers are out of order or too high, and `Trace` if
    /// the thread can't be started or can't attach to `init`.
    pub fn start(
        init: i32,
        terminals: &[Terminal],
        zombies: &BTreeMap<i32, i32>,
    ) -> Result<Option<Self>, RestoreTraceError> {
        let terminal_setup = TerminalSetup::new(terminals)?;
        let zombie_exits = PendingExits::of(zombies);
        if terminal_setup.is_done() && zombie_exits.is_done() {
            return Ok(None);
        }

        // Only the thread that has attached may make ptrace requests, so the new thread attaches,
        // and this one waits until it has.
        let (seized_sender, seized) = mpsc::channel();
        let (result_sender, result) = mpsc::channel();
        let thread = thread::Builder::new().name("tracer".to_owned()).spawn(move || {
            // If a receiver is gone, the restore has already failed for another reason.
            let _sent =
                seized_sender.send(ptrace::seize(init).and_then(|()| ptrace::interrupt(init)));
            let _sent = result_sender.send(trace(terminal_setup, zombie_exits));
        })?;
        seized.recv().map_err(io::Error::other)??;

        Ok(Some(Self { result, thread }))
    }

    /// Ends the tracing, and completes the terminals. Call this in CRIU's `post-restore` hook.
    ///
    /// # Errors
    /// Fails if tracing has failed, if CRIU hasn't made the expected syscalls (`Mismatch`), or if a
    /// terminal can't be corrected. The restore must then be aborted.
    pub fn finish(
        self,
        terminals: &[Terminal],
        freezer: &Freezer,
    ) -> Result<(), RestoreTraceError> {
        // The thread sends its result before detaching from the last process. Without a result, it
        // is waiting for a syscall that will never come, and exits when the processes are killed.
        let result = self.result.try_recv().map_err(|_| TerminalError::Mismatch)?;
        self.thread.join().map_err(|_| io::Error::other("the tracing thread panicked"))?;

        Ok(terminals::correct(terminals, &result?, freezer)?)
    }
}

/// Handles the stops of all traced processes until the terminals are set up and no zombie's exit
/// remains to be corrected. Returns the finished terminal setup.
fn trace(
    mut terminal_setup: TerminalSetup,
    mut zombie_exits: PendingExits,
) -> Result<TerminalSetup, RestoreTraceError> {
    let mut container_pids = BTreeMap::new();
    loop {
        let (pid, stop) = ptrace::await_any()?;

        // A newly traced process first stops with a trap. Learn its PID in the container then.
        if stop == StopReason::Trap {
            container_pids.insert(pid, container_pid(pid)?);
            // Trace the process's future children too. An unfinished terminal setup turns that on
            // by itself, once init has created the terminals.
            if terminal_setup.is_done() {
                ptrace::follow_forks(pid)?;
            }
        }

        // An unknown PID in the container becomes 0, which matches no process.
        let inner_pid = container_pids.get(&pid).copied().flatten().map_or(0, u32::cast_signed);
        if stop == StopReason::Syscall
            && let Some(call) = SyscallEntry::entered(pid)?
        {
            terminal_setup.on_syscall(inner_pid, &call)?;
            zombie_exits.on_syscall(inner_pid, &call)?;
        }
        if terminal_setup.is_done() && zombie_exits.is_done() {
            return Ok(terminal_setup);
        }

        let needs_stops = terminal_setup.needs_syscall_stops(inner_pid)
            || zombie_exits.needs_syscall_stops(inner_pid);
        let resume_mode = if needs_stops { ResumeMode::UntilSyscall } else { ResumeMode::Continue };
        // Pass on a signal that has stopped the process. Zero delivers none.
        let signal = if let StopReason::Signal(signal) = stop { signal } else { 0 };
        ptrace::resume(pid, resume_mode, signal)?;
    }
}
