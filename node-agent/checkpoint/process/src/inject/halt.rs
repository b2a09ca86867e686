//! Briefly stops all threads of a process with ptrace.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::InjectError;
use super::wait::{Tracee, is_alive};
use crate::sys::ptrace;

/// Total timeout for stopping all threads of a process. Threads that have already stopped stay paused while
/// waiting.
const STOP_ALL_THREADS_TIMEOUT: Duration = Duration::from_millis(100);

/// Stops every thread of `pid`, runs `work`, and resumes the threads.
///
/// # Errors
/// Fails without calling `work` if a thread in uninterruptible sleep does not stop in time.
pub fn with_threads_stopped<T: Send>(pid: i32, work: impl FnOnce() -> T + Send) -> Result<T, InjectError> {
    // Trace from a dedicated thread, as syscall injection does. When that thread exits, the kernel detaches
    // from all tracees.
    thread::scope(|scope| {
        let tracer = thread::Builder::new().name("halt".to_owned()).spawn_scoped(scope, move || {
            let seize = |cause: io::Error| InjectError::Seize { pid, cause };
            let process = Pid::from_raw(pid)
                .ok_or(rustix::io::Errno::SRCH)
                .and_then(|pid| pidfd_open(pid, PidfdFlags::empty()))
                .map_err(|errno| seize(errno.into()))?;
            stop_all(pid, &process)?;
            Ok(work())
        });
        let tracer = tracer.map_err(InjectError::Thread)?;
        tracer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Stops threads until none is running. Loops because a running thread can spawn another.
fn stop_all(pid: i32, process: &OwnedFd) -> Result<(), InjectError> {
    let deadline = Instant::now() + STOP_ALL_THREADS_TIMEOUT;
    let mut stopped = BTreeSet::new();
    loop {
        let threads = threads(pid).map_err(|cause| InjectError::Seize { pid, cause })?;
        let running: Vec<i32> = threads.into_iter().filter(|thread| stopped.insert(*thread)).collect();
        if running.is_empty() {
            return Ok(());
        }
        for thread in running {
            stop(pid, thread, process, deadline)?;
        }
    }
}

fn stop(pid: i32, thread: i32, process: &OwnedFd, deadline: Instant) -> Result<(), InjectError> {
    let stopped = ptrace::seize(thread)
        .and_then(|()| ptrace::interrupt(thread))
        .map_err(|cause| InjectError::Seize { pid, cause })
        .and_then(|()| Tracee { pid: thread, process }.await_first_stop(deadline));
    // A thread that has exited or is exiting no longer writes to memory.
    if stopped.is_err() && !is_alive(thread) { Ok(()) } else { stopped }
}

fn threads(pid: i32) -> io::Result<Vec<i32>> {
    let names = fs::read_dir(format!("/proc/{pid}/task"))?;
    Ok(names.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}
