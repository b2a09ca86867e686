//! Gets threads out of the vDSO (vdso(7)) before a dump.
//!
//! On a kernel with another vDSO, CRIU redirects only the entry points of the old one. A thread in
//! the middle of `clock_gettime` would read a clock that is no longer there. A thread that spins on
//! the clock is nearly always inside, so freezing again wouldn't help. Instead, each such thread is
//! interrupted with ptrace(2) until it stops outside. Single steps would be quicker, but their trap
//! flag would kill the thread if the tracer died.
//!
//! A signal handler that has interrupted the vDSO will return there, so it counts as inside. If the
//! time runs out, a target with another vDSO rejects a thread that is still running in the old one.
//! It can't see a handler, so the source refuses that.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};
use std::{io, thread};

use checkpoint_process::kernel::KernelThread;
use checkpoint_process::sys::ptrace::{self, ResumeMode, StopReason};

/// How long a thread runs between two interruptions.
const RUN_DURATION: Duration = Duration::from_micros(20);

/// How much of a stack is searched for a signal frame.
const STACK_BYTES_MAX: usize = 1 << 20;
/// How much is searched if the stack's start is unknown, as a coroutine's is. Most handlers fit into `SIGSTKSZ`.
const UNKNOWN_STACK_BYTES: usize = 8 << 10;
/// `__USER_CS`, the code segment of a 64-bit process.
const CODE_SEGMENT: u64 = 0x33;

/// A thread that was frozen inside the vDSO.
pub(crate) struct VdsoThread {
    pub(crate) tid: i32,
    /// Whether a signal has stopped the thread, so that it must not run.
    pub(crate) is_stopped: bool,
    vdso: Range<u64>,
}

/// Finds the threads of a frozen process that are inside the vDSO.
pub(crate) fn threads_inside(pid: i32) -> io::Result<Vec<VdsoThread>> {
    let leader = KernelThread::get(pid)?;
    let is_stopped = leader.is_stopped()?;
    let vdso = leader.vdso()?;
    let memory = File::open(format!("/proc/{pid}/mem"))?;
    let inside = KernelThread::select(pid, |thread| Ok(is_inside(&vdso, thread, &memory)?.then_some(())))?;

    Ok(inside.into_iter().map(|(tid, ())| VdsoThread { tid, is_stopped, vdso: vdso.clone() }).collect())
}

/// Leaves each thread stopped outside the vDSO. The caller must have seized and interrupted the
/// threads, and thawed them.
pub(crate) fn stop_outside(mut threads: Vec<VdsoThread>, deadline: Instant) {
    while !threads.is_empty() && Instant::now() < deadline {
        // An error means that the thread has exited.
        threads.retain(|thread| matches!(thread.try_stop_outside(), Ok(false)));
    }
}

fn is_inside(vdso: &Range<u64>, thread: KernelThread, memory: &File) -> io::Result<bool> {
    Ok(vdso.contains(&thread.register("ip")?) || has_signal_frame(vdso, thread, memory).unwrap_or(false))
}

/// Searches a thread's stack for a `struct sigcontext` that returns into the vDSO. A handler blocks
/// its signal, which tells its frame from the remains of earlier ones.
fn has_signal_frame(vdso: &Range<u64>, thread: KernelThread, memory: &File) -> io::Result<bool> {
    let blocked = thread.blocked_signals()?;
    if blocked == 0 {
        return Ok(false);
    }

    let bottom = thread.register("sp")? & !7;
    let sizes = thread.stack_tops()?.map(|top| usize::try_from(top.checked_sub(bottom)?).ok());
    let size = sizes.into_iter().flatten().min().filter(|size| *size <= STACK_BYTES_MAX);

    let mut stack = vec![[0; 8]; size.unwrap_or(UNKNOWN_STACK_BYTES) / 8];
    let _may_end_early = memory.read_at(stack.as_flattened_mut(), bottom)?;
    let words: Vec<u64> = stack.into_iter().map(u64::from_ne_bytes).collect();

    Ok(words.array_windows().any(|[rip, _flags, segments, _error, _trap, old_mask]| {
        segments & 0xffff == CODE_SEGMENT && vdso.contains(rip) && blocked & !old_mask != 0
    }))
}

impl VdsoThread {
    /// Whether the frozen thread may be running a signal handler, and not the vDSO itself.
    pub(crate) fn is_in_handler(&self) -> bool {
        let position = KernelThread::get(self.tid).and_then(|thread| thread.register("ip"));
        !position.is_ok_and(|position| self.vdso.contains(&position))
    }

    fn is_inside(&self) -> io::Result<bool> {
        let memory = File::open(format!("/proc/{}/mem", self.tid))?;
        is_inside(&self.vdso, KernelThread::get(self.tid)?, &memory)
    }

    fn try_stop_outside(&self) -> io::Result<bool> {
        let signal = match ptrace::poll_stop(self.tid)? {
            None => {
                thread::sleep(RUN_DURATION);
                return Ok(false);
            }
            Some(StopReason::Signal(signal)) => signal,
            Some(_) if self.is_inside()? => 0,
            Some(_) => return Ok(true),
        };

        ptrace::resume(self.tid, ResumeMode::Continue, signal)?;
        thread::sleep(RUN_DURATION);
        ptrace::interrupt(self.tid)?;

        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::process::{Command, Stdio};

    use nix::sys::signal::{Signal, kill};
    use nix::unistd::Pid;
    use procfs::process::Process;

    use super::*;

    /// Spins on the clock. The handler of `SIGUSR1` sleeps until `SIGUSR2`.
    const SPINNER: &str = "import ctypes, time
libc = ctypes.CDLL(None)
libc.signal(10, libc.pause), libc.signal(12, libc.getpid), libc.alarm(120), print(flush=True)
while True: time.monotonic()";

    #[test]
    fn finds_a_handler_that_returns_into_the_vdso() {
        let mut child = Command::new("python3").args(["-c", SPINNER]).stdout(Stdio::piped()).spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let process = Process::new(child.id().cast_signed()).unwrap();

        // Each signal arrives inside or outside by chance.
        let mut outcomes = [false; 2];
        while outcomes != [true; 2] {
            signal_and_wait(&process, Signal::SIGUSR1, 'S');
            outcomes[threads_inside(process.pid).unwrap().len()] = true;
            signal_and_wait(&process, Signal::SIGUSR2, 'R');
        }

        child.kill().unwrap();
        child.wait().unwrap();
    }

    fn signal_and_wait(process: &Process, signal: Signal, wanted: char) {
        kill(Pid::from_raw(process.pid), signal).unwrap();
        loop {
            thread::sleep(Duration::from_millis(2));
            let status = process.status().unwrap();
            assert!(!status.state.starts_with('Z'), "every signal had the same outcome");
            if status.state.starts_with(wanted) && status.shdpnd == 0 {
                return;
            }
        }
    }
}
