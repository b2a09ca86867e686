//! The scheduling policy, the I/O priority and the limits of other threads.

use std::{io, ptr};

use nix::errno::Errno;

/// Of ioprio_set(2): a thread is meant; where the class is in a priority; the classes that need no privilege.
const WHO_THREAD: libc::c_int = 1;
const CLASS_SHIFT: u32 = 13;
const UNPRIVILEGED_CLASSES: [i64; 2] = [2, 3];

/// The policy of a thread, with `SCHED_RESET_ON_FORK` (sched_getscheduler(2)).
pub fn policy(tid: i32) -> io::Result<i32> {
    // SAFETY: the call takes a number and touches no memory of ours.
    Ok(Errno::result(unsafe { libc::sched_getscheduler(tid) })?)
}

/// The I/O priority of a thread, if it has one that it could have set itself.
pub fn io_priority(tid: i32) -> io::Result<Option<i64>> {
    // SAFETY: the call takes numbers and touches no memory of ours.
    let priority = Errno::result(unsafe { libc::syscall(libc::SYS_ioprio_get, WHO_THREAD, tid) })?;
    Ok(UNPRIVILEGED_CLASSES.contains(&(priority >> CLASS_SHIFT)).then_some(priority))
}

/// Sets the I/O priority of a thread. The real-time class is refused.
pub fn set_io_priority(tid: i32, priority: i64) -> io::Result<()> {
    if !UNPRIVILEGED_CLASSES.contains(&(priority >> CLASS_SHIFT)) {
        return Err(Errno::EPERM.into());
    }
    // SAFETY: the call takes numbers and touches no memory of ours.
    Errno::result(unsafe { libc::syscall(libc::SYS_ioprio_set, WHO_THREAD, tid, priority) })?;
    Ok(())
}

/// Returns a soft and a hard limit of a process, and sets them if `new` has any (prlimit(2)).
pub fn limit(pid: i32, resource: u32, new: Option<[u64; 2]>) -> io::Result<[u64; 2]> {
    let (mut old, new) = ([0_u64; 2], new.as_ref().map_or(ptr::null(), ptr::from_ref));
    // SAFETY: `struct rlimit64` is two such numbers, and both arrays outlive the call.
    Errno::result(unsafe { libc::syscall(libc::SYS_prlimit64, pid, resource, new, &raw mut old) })?;
    Ok(old)
}
