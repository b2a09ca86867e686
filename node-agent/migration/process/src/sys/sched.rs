//! Accesses the scheduling policy, I/O priority and resource limits of other threads.

use std::{io, ptr};

use nix::errno::Errno;

/// Constants from ioprio_set(2): the selector for one thread, the bit position of the class, and
/// the unprivileged classes.
const WHO_THREAD: libc::c_int = 1;
const CLASS_SHIFT: u32 = 13;
const UNPRIVILEGED_CLASSES: [i64; 2] = [2, 3];

/// Returns a thread's scheduling policy, including the `SCHED_RESET_ON_FORK` flag
/// (sched_getscheduler(2)).
///
/// # Errors
/// Fails with `ESRCH` if the thread doesn't exist.
pub fn policy(tid: i32) -> io::Result<i32> {
    // SAFETY: the call takes an integer and accesses no memory in this process.
    Ok(Errno::result(unsafe { libc::sched_getscheduler(tid) })?)
}

/// Returns a thread's I/O priority if it is in a class that can be set without privileges.
///
/// # Errors
/// Fails with `ESRCH` if the thread doesn't exist.
pub fn io_priority(tid: i32) -> io::Result<Option<i64>> {
    // SAFETY: the call takes only integers and accesses no memory in this process.
    let priority = Errno::result(unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_THREAD, tid) })?;
    Ok(UNPRIVILEGED_CLASSES.contains(&(priority >> CLASS_SHIFT)).then_some(priority))
}

/// Sets the I/O priority of a thread.
///
/// # Errors
/// Fails with `EPERM` for any class but best-effort and idle, so also for real-time, and with
/// `ESRCH` if the thread doesn't exist.
pub fn set_io_priority(tid: i32, priority: i64) -> io::Result<()> {
    if !UNPRIVILEGED_CLASSES.contains(&(priority >> CLASS_SHIFT)) {
        return Err(Errno::EPERM.into());
    }
    // SAFETY: the call takes only integers and accesses no memory in this process.
    Errno::result(unsafe { libc::syscall(libc::SYS_ioprio_set, WHO_THREAD, tid, priority) })?;
    Ok(())
}

/// Returns a process's soft and hard limit for `resource`, and replaces them with `new` if given
/// (prlimit(2)).
///
/// # Errors
/// Fails with `ESRCH` if the process doesn't exist, with `EINVAL` if the soft limit exceeds the
/// hard one, and with `EPERM` if the caller may not access the limits or raise the hard one.
pub fn limit(pid: i32, resource: u32, new: Option<[u64; 2]>) -> io::Result<[u64; 2]> {
    let mut old = [0_u64; 2];
    let new = new.as_ref().map_or(ptr::null(), ptr::from_ref);
    // SAFETY: `struct rlimit64` consists of two `u64`s, and both arrays outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, new, &raw mut old) })?;
    Ok(old)
}
