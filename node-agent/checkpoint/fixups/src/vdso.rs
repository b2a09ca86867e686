//! Gets threads out of the vDSO (vdso(7)) before a dump.
//!
//! On a kernel with another vDSO, CRIU redirects only the entry points of the old one. A thread in
//! the middle of `clock_gettime` would read a clock that is no longer there. A thread that spins on
//! the clock is nearly always inside, so freezing again wouldn't help. Instead, each such thread is
//! interrupted with ptrace(2) until it stops outside. Single steps would be quicker, but their trap
//! flag would kill the thread if the tracer died.
//!
//! A failure here loses nothing: a target with another vDSO rejects a thread that is still inside.

use std::ops::Range;
use std::time::{Duration, Instant};
use std::{io, thread};

use procfs::process::Process;

use checkpoint_process::kernel::KernelThread;
use checkpoint_process::sys::ptrace::{self, ResumeMode, StopReason};

/// How long a thread runs between two interruptions.
const RUN_DURATION: Duration = Duration::from_micros(20);

/// A thread that was frozen inside the vDSO.
pub(crate) struct VdsoThread {
    pub(crate) tid: i32,
    vdso: Range<u64>,
}

/// Finds the threads of a frozen process that are inside the vDSO, and that may run.
pub(crate) fn threads_inside(pid: i32) -> io::Result<Vec<VdsoThread>> {
    let threads = KernelThread::all_of(pid)?;
    let Some(leader) = threads.first() else { return Ok(Vec::new()) };

    let vdso = leader.vdso()?;
    let is_inside = |thread: &KernelThread| vdso.contains(&thread.instruction_pointer);
    if !threads.iter().any(is_inside) || leader.is_stopped()? {
        return Ok(Vec::new());
    }

    let mut found = Vec::new();
    for task in Process::new(pid).and_then(|process| process.tasks()).map_err(io::Error::other)?.flatten() {
        if KernelThread::find(task.tid)?.as_ref().is_some_and(is_inside) {
            found.push(VdsoThread { tid: task.tid, vdso: vdso.clone() });
        }
    }

    Ok(found)
}

/// Leaves each thread stopped outside the vDSO. The caller must have seized and interrupted the
/// threads, and thawed them.
pub(crate) fn stop_outside(mut threads: Vec<VdsoThread>, deadline: Instant) {
    while !threads.is_empty() && Instant::now() < deadline {
        // An error means that the thread has exited.
        threads.retain(|thread| matches!(thread.try_stop_outside(), Ok(false)));
    }
}

impl VdsoThread {
    fn try_stop_outside(&self) -> io::Result<bool> {
        let signal = match ptrace::poll_stop(self.tid)? {
            None => {
                thread::sleep(RUN_DURATION);
                return Ok(false);
            }
            Some(StopReason::Signal(signal)) => signal,
            Some(_) if self.vdso.contains(&ptrace::registers(self.tid)?.rip) => 0,
            Some(_) => return Ok(true),
        };

        ptrace::resume(self.tid, ResumeMode::Continue, signal)?;
        thread::sleep(RUN_DURATION);
        ptrace::interrupt(self.tid)?;

        Ok(false)
    }
}
