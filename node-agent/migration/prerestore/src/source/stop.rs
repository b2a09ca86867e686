//! Stops a container where each thread is between two system calls, and reads its registers.
//!
//! The freezer alone would leave some in the middle of a call. So ptrace(2) stops them first, and
//! the freezer takes over from there. Nothing is changed that would harm a thread if the tracer
//! died.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

use dray_fixups::vdso::VdsoCode;
use dray_linux::process::on_own_thread;
use dray_memory::dirty::process::sharing_address_space;
use dray_process::freezer::{FREEZE_TIMEOUT, Freezer};
use dray_process::kernel::KernelThread;
use dray_process::sys::ptrace::{self, ResumeMode, StopReason, TraceEvent};
use nix::fcntl::Flock;

use crate::error::{Result, Unsupported, require};
use crate::x86_64::Registers;

/// The pause between checks for stopped threads, which adds to the freeze time. A judgment: less
/// would gain little, as a sleep has 50 µs of timer slack by default.
const POLL_INTERVAL: Duration = Duration::from_micros(30);
/// How long threads get to leave a vDSO that will be replaced. One that spins on the clock needs
/// several tries. The other threads are already stopped, so the wait adds to the freeze.
const VDSO_TIMEOUT: Duration = Duration::from_millis(200);

/// How long the child of a vfork(2) gets to call exec without the help of other threads. A few time
/// slices, since the wait adds to the freeze.
const VFORK_TIMEOUT: Duration = Duration::from_millis(20);

/// The threads of a frozen container, by their IDs on the host.
pub struct StoppedThreads {
    registers: BTreeMap<i32, Registers>,
    /// `None` if an `exec` command is about to enter the container.
    exec_lock: Option<Flock<File>>,
}

#[derive(Default)]
struct Stopper {
    vdso_deadline: Option<Instant>,
    interrupted: BTreeSet<i32>,
    /// The threads that have been slow to return from vfork(2). Once stopped, they stay so.
    spawners: BTreeSet<i32>,
    stopped: BTreeMap<i32, Registers>,
}

impl StoppedThreads {
    /// After an error, the container may be frozen or running.
    pub(super) fn freeze(freezer: &Freezer, leaves_vdso: bool) -> Result<Self> {
        let exec_lock = freezer.block_exec().ok();
        let stopper = Stopper {
            vdso_deadline: leaves_vdso.then(|| Instant::now() + VDSO_TIMEOUT),
            ..Stopper::default()
        };

        // The kernel releases all tracees when their tracer's thread exits.
        Ok(Self { registers: on_own_thread(|| stopper.run(freezer))??, exec_lock })
    }

    pub(super) fn registers(&self, tid: i32) -> Result<Registers> {
        Ok(self.registers.get(&tid).ok_or(Unsupported::Unsettled)?.clone())
    }

    pub(super) fn ensure_count(&self, threads: usize) -> Result<()> {
        require(self.exec_lock.is_some() && self.registers.len() == threads, Unsupported::Unsettled)
    }
}

impl Stopper {
    fn run(mut self, freezer: &Freezer) -> Result<BTreeMap<i32, Registers>> {
        let deadline = Instant::now() + FREEZE_TIMEOUT;

        // A thread may create another until it has stopped.
        while self.interrupt_running(freezer)? {
            self.wait_for_stops(freezer, deadline)?;
        }

        freezer.freeze(FREEZE_TIMEOUT)?;
        Ok(self.stopped)
    }

    fn wait_for_stops(&mut self, freezer: &Freezer, deadline: Instant) -> Result<()> {
        let mut since = Instant::now();
        while Instant::now() < deadline {
            if self.interrupted.is_empty() {
                return Ok(());
            }

            if since.elapsed() > VFORK_TIMEOUT {
                self.help_vfork_children(freezer)?;
                since = Instant::now();
            }

            self.handle_next_event()?;
        }

        Err(io::Error::new(ErrorKind::TimedOut, "a thread didn't stop in time").into())
    }

    /// Lets the stopped threads run again if a child may be waiting for one, as for the other end
    /// of a FIFO.
    fn help_vfork_children(&mut self, freezer: &Freezer) -> Result<()> {
        let sharing = sharing_address_space(&freezer.pids()?).into_iter().flat_map(threads);
        let waiting: Vec<_> = sharing.filter(|tid| self.interrupted.contains(tid)).collect();
        if waiting.is_empty() {
            return Ok(());
        }

        self.spawners.extend(waiting);
        self.stopped.retain(|tid, _| self.spawners.contains(tid) || ptrace::detach(*tid).is_err());
        Ok(())
    }

    /// Returns whether any thread was still running.
    fn interrupt_running(&mut self, freezer: &Freezer) -> Result<bool> {
        let pids = freezer.pids()?;
        let running: Vec<_> =
            pids.iter().copied().filter(|pid| !self.stopped.contains_key(pid)).collect();
        let sharing = sharing_address_space(&running);

        let mut has_found = false;
        for pid in pids {
            for tid in threads(pid).filter(|tid| !self.stopped.contains_key(tid)) {
                has_found = true;
                // The caller of vfork(2) stops only once its child has called exec.
                let must_run = sharing.contains(&pid) && is_vfork_child(pid).unwrap_or(false);
                // An exiting thread can't be seized.
                if !must_run && ptrace::seize(tid).and_then(|()| ptrace::interrupt(tid)).is_ok() {
                    self.interrupted.insert(tid);
                }
            }
        }
        Ok(has_found)
    }

    /// Returns whether a thread is inside a vDSO that will be replaced, and may still run to get
    /// out. A thread that a signal has stopped must not run. If any stays inside, the description
    /// refuses it.
    fn must_leave_vdso(&self, tid: i32, registers: &Registers) -> bool {
        let is_running_vdso = |thread: KernelThread| {
            Ok(VdsoCode::of(tid)?.contains(registers.instruction_pointer())
                && !thread.is_stopped()?)
        };
        self.vdso_deadline.is_some_and(|deadline| Instant::now() < deadline)
            && KernelThread::get(tid).and_then(is_running_vdso).unwrap_or(false)
    }

    /// Handles the next ptrace event of any thread, or sleeps briefly if there is none. Failed
    /// ptrace requests are ignored: their thread has just been killed, which its next event
    /// reports.
    fn handle_next_event(&mut self) -> io::Result<()> {
        match ptrace::next_event(ptrace::ANY_TRACEE, libc::WNOHANG)? {
            None => thread::sleep(POLL_INTERVAL),
            Some((tid, TraceEvent::Exited)) => {
                self.interrupted.remove(&tid);
                self.stopped.remove(&tid);
            }
            // A signal came before the interrupt. Deliver it, and have the thread stop again.
            Some((tid, TraceEvent::Stopped(StopReason::Signal(signal)))) => {
                let _killed = ptrace::interrupt(tid)
                    .and_then(|()| ptrace::resume(tid, ResumeMode::Continue, signal));
            }
            Some((tid, TraceEvent::Stopped(_))) => self.handle_stop(tid)?,
        }

        Ok(())
    }

    /// Saves the registers of a thread that the interrupt has stopped, unless it must run on.
    fn handle_stop(&mut self, tid: i32) -> io::Result<()> {
        let registers = match Registers::read(tid) {
            Ok(registers) => registers,
            // The thread has just been killed.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => return Ok(()),
            Err(error) => return Err(error),
        };

        if self.must_leave_vdso(tid, &registers) {
            // Let the thread run on for a moment.
            let _killed = ptrace::resume(tid, ResumeMode::Continue, 0);
            thread::sleep(POLL_INTERVAL);
            let _killed = ptrace::interrupt(tid);
        } else {
            self.stopped.insert(tid, registers);
            self.interrupted.remove(&tid);
        }

        Ok(())
    }
}

fn is_vfork_child(pid: i32) -> io::Result<bool> {
    KernelThread::get(pid)?.read()?.is_set("vfork_done")
}

fn threads(pid: i32) -> impl Iterator<Item = i32> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}
