//! Briefly stops all threads of a process, or of a container, with ptrace.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use dray_linux::process::pidfd;

use super::wait::{Tracee, is_alive};
use super::{InjectError, RESTORED_STOP_TIMEOUT, on_tracer_thread};
use crate::freezer::{FREEZE_TIMEOUT, Freezer, FreezerError};
use crate::sys::ptrace;

/// Total timeout for stopping all threads of a process. Threads that have already stopped stay
/// paused while waiting. Several time slices, yet a brief pause for the task's clients.
const STOP_ALL_THREADS_TIMEOUT: Duration = Duration::from_millis(100);

/// Stops every thread of `pid`, runs `work`, and resumes the threads.
///
/// # Errors
/// Fails without calling `work` if a thread in uninterruptible sleep does not stop in time.
pub fn with_threads_stopped<T: Send>(
    pid: i32,
    work: impl FnOnce() -> T + Send,
) -> Result<T, InjectError> {
    // When the tracer thread exits, the kernel detaches from all tracees.
    on_tracer_thread("halt", || {
        stop_all(pid, &pidfd(pid).map_err(|cause| InjectError::Seize { pid, cause })?)?;
        Ok(work())
    })
}

/// Keeps a frozen container stopped with ptrace instead, so that `work` can inject syscalls with
/// [`super::InjectionSession::while_stopped`]. None of the container's own code runs, and it is
/// frozen again afterwards.
///
/// # Errors
/// Fails if a thread can't be stopped, if `work` fails, or if the freezer does.
pub fn with_container_stopped<E>(
    freezer: &Freezer,
    work: impl FnOnce() -> Result<(), E> + Send,
) -> Result<(), E>
where
    E: From<InjectError> + From<FreezerError> + Send,
{
    on_tracer_thread("halt", || {
        let mut processes = Vec::new();
        for pid in freezer.pids()? {
            processes.push(interrupt_all(pid).map_err(|cause| InjectError::Seize { pid, cause })?);
        }

        freezer.thaw()?;
        let done = await_stops(&processes).map_err(E::from).and_then(|()| work());
        freezer.freeze(FREEZE_TIMEOUT)?;
        done
    })
}

/// Interrupts the threads of a frozen process, and returns them with its pidfd.
fn interrupt_all(pid: i32) -> io::Result<(OwnedFd, Vec<i32>)> {
    let threads = threads(pid)?;
    for &thread in &threads {
        ptrace::seize(thread)?;
        ptrace::interrupt(thread)?;
    }
    Ok((pidfd(pid)?, threads))
}

fn await_stops(processes: &[(OwnedFd, Vec<i32>)]) -> Result<(), InjectError> {
    let deadline = Instant::now() + RESTORED_STOP_TIMEOUT;
    for (process, threads) in processes {
        for &pid in threads {
            Tracee { pid, process }.await_first_stop(deadline)?;
        }
    }
    Ok(())
}

/// Stops threads until none is running. Loops because a running thread can spawn another.
fn stop_all(pid: i32, process: &OwnedFd) -> Result<(), InjectError> {
    let deadline = Instant::now() + STOP_ALL_THREADS_TIMEOUT;
    let mut stopped = BTreeSet::new();
    loop {
        let threads = threads(pid).map_err(|cause| InjectError::Seize { pid, cause })?;
        let running: Vec<i32> =
            threads.into_iter().filter(|thread| stopped.insert(*thread)).collect();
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
