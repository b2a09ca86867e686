//! Access to other processes through pidfds (pidfd_open(2)) and `/proc`.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// Opens a pidfd of a process.
///
/// # Errors
/// `ESRCH` if there is no such process.
pub fn pidfd(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(Pid::from_raw(pid).ok_or(Errno::SRCH)?, PidfdFlags::empty())?)
}

/// Duplicates descriptor `fd` of the process behind `pidfd` into this process.
///
/// # Errors
/// `EBADF` if `fd` isn't open in that process, `ESRCH` if the process is gone, and `EPERM` without
/// the permission to trace it (pidfd_getfd(2)).
pub fn duplicate_fd(pidfd: impl AsFd, fd: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_getfd(pidfd, fd, PidfdGetfdFlags::empty())?)
}

/// Whether the process behind `pidfd` has exited. Doesn't block.
pub fn has_exited(pidfd: impl AsFd) -> bool {
    wait_readable(pidfd, Duration::ZERO).unwrap_or(false)
}

/// Waits until `fd` is readable or hung up, and returns false on timeout. A pidfd becomes readable
/// when its process exits.
///
/// # Errors
/// `EINVAL` if `timeout` doesn't fit in a `timespec`, or an error of poll(2) other than `EINTR`.
pub fn wait_readable(fd: impl AsFd, timeout: Duration) -> io::Result<bool> {
    let started = Instant::now();
    let ready = retry_on_intr(|| {
        let left = timeout
            .saturating_sub(started.elapsed())
            .try_into()
            .map_err(|_too_long| Errno::INVAL)?;
        poll(&mut [PollFd::new(&fd, PollFlags::IN)], Some(&left))
    });
    Ok(ready? > 0)
}

/// Waits until one of two descriptors is readable or hung up, and returns for each whether it is.
///
/// # Errors
/// Returns the errors of poll(2), such as `ENOMEM`, but retries after `EINTR`.
pub fn wait_either(first: impl AsFd, second: impl AsFd) -> io::Result<[bool; 2]> {
    let mut fds = [PollFd::new(&first, PollFlags::IN), PollFd::new(&second, PollFlags::IN)];
    retry_on_intr(|| poll(&mut fds, None))?;
    Ok(fds.map(|fd| !fd.revents().is_empty()))
}

/// Opens a process's memory for reading and writing, regardless of page protection
/// (proc_pid_mem(5)).
///
/// # Errors
/// `ENOENT` or `ESRCH` if the process is gone, and `EACCES` without the permission to trace it.
pub fn open_memory(pid: i32) -> io::Result<File> {
    File::options().read(true).write(true).open(format!("/proc/{pid}/mem"))
}

/// Lists a process's file descriptors whose link in `/proc/PID/fd` has a wanted target. Empty if
/// the process has exited.
///
/// # Errors
/// Fails if `/proc/PID/fd` can't be listed, such as with `EACCES`. A link that can't be read is
/// skipped.
pub fn descriptors(pid: i32, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Vec<i32>> {
    match list_descriptors(pid, is_wanted) {
        Err(cause) if is_gone(&cause) => Ok(Vec::new()),
        listed => listed,
    }
}

fn list_descriptors(pid: i32, is_wanted: impl Fn(&Path) -> bool) -> io::Result<Vec<i32>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fd"))? {
        let entry = entry?;
        if fs::read_link(entry.path()).is_ok_and(|target| is_wanted(&target))
            && let Ok(number) = entry.file_name().to_string_lossy().parse()
        {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

/// Whether an error from reading `/proc/PID` means that the process has exited.
pub fn is_gone(cause: &io::Error) -> bool {
    matches!(Errno::from_io_error(cause), Some(Errno::NOENT | Errno::SRCH))
}

/// Runs `work` on a temporary thread, whose namespaces, capabilities and tracees end with it.
///
/// # Errors
/// Fails if no thread can be created.
pub fn on_own_thread<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().spawn_scoped(scope, work)?;
        Ok(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
