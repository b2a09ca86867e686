//! Compares processes (kcmp(2)), and marks their shared memory.

use std::cmp::Ordering;
use std::io;

/// Compares the address spaces of two processes. They are equal if both processes share one. Else the order has no meaning,
/// but is always the same.
pub fn compare_memory(one: i32, other: i32) -> io::Result<Ordering> {
    const KCMP_VM: libc::c_int = 1;
    // SAFETY: the call takes five numbers and touches no memory of ours.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, one, other, KCMP_VM, 0, 0) };
    match order {
        0 => Ok(Ordering::Equal),
        1 => Ok(Ordering::Less),
        2 => Ok(Ordering::Greater),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Gives a System V segment a command that takes no argument (shmctl(2)).
pub fn control_segment(id: i32, command: i32) -> io::Result<()> {
    // SAFETY: without a buffer the call touches no memory of ours.
    nix::errno::Errno::result(unsafe { libc::shmctl(id, command, std::ptr::null_mut()) })?;
    Ok(())
}
