//! Compares address spaces and open files (kcmp(2)), controls System V shared memory segments
//! (shmctl(2)), and reserves addresses.

use std::cmp::Ordering;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::null_mut;

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

use crate::ranges::PAGE;

/// Maps a page without any access (`PROT_NONE`) for good, and returns its address.
///
/// # Errors
/// Fails with `ENOMEM` if the process has too many mappings.
pub fn reserve_inaccessible_page() -> io::Result<u64> {
    // SAFETY: the kernel chooses an unused address.
    let page = unsafe { mmap_anonymous(null_mut(), PAGE, ProtFlags::empty(), MapFlags::PRIVATE) }?;
    Ok(page.addr() as u64)
}

/// Compares the address spaces of two processes. Returns `Equal` if they share one; otherwise the
/// order is arbitrary but stable.
///
/// # Errors
/// Fails with `ESRCH` if one of the processes doesn't exist, and with `EPERM` without ptrace access
/// to both.
pub fn compare_memory(one: i32, other: i32) -> io::Result<Ordering> {
    const KCMP_VM: libc::c_int = 1;
    compare([one, other], KCMP_VM, [0, 0])
}

/// Whether descriptor `fd` of a process is the same open file description as `own`.
pub fn has_open(pid: i32, fd: i32, own: BorrowedFd<'_>) -> bool {
    const KCMP_FILE: libc::c_int = 0;
    compare([pid, std::process::id().cast_signed()], KCMP_FILE, [fd, own.as_raw_fd()])
        .is_ok_and(Ordering::is_eq)
}

/// Returns the address and size of a thread's list of robust futexes (get_robust_list(2)).
///
/// # Errors
/// Fails with `ESRCH` if the thread doesn't exist, and with `EPERM` without ptrace access to it.
pub fn robust_list(tid: i32) -> io::Result<[u64; 2]> {
    let [mut head, mut bytes] = [0_u64; 2];
    // SAFETY: the kernel writes one word to each, and both outlive the call.
    nix::errno::Errno::result(unsafe {
        libc::syscall(libc::SYS_get_robust_list, tid, &raw mut head, &raw mut bytes)
    })?;
    Ok([head, bytes])
}

/// Where an open file's I/O signals go (fcntl(2)).
#[derive(Debug)]
pub struct IoSignals {
    /// Zero stands for `SIGIO`.
    pub signal: i32,
    /// The fields of `F_GETOWN_EX`. The second is zero if nobody gets the signals.
    pub owner: [i32; 2],
    /// The real and the effective user who has chosen the owner, and whose rights the signals have.
    pub users: [u32; 2],
}

/// Reads which signal an open file raises when I/O becomes possible, and who gets it.
///
/// # Errors
/// Fails with `EBADF` for an `O_PATH` descriptor, and with `EINVAL` if the file has an owner and
/// the kernel lacks `CONFIG_CHECKPOINT_RESTORE`.
pub fn io_signals(file: BorrowedFd<'_>) -> io::Result<IoSignals> {
    const F_GETSIG: i32 = 11;
    const F_GETOWN_EX: i32 = 16;
    const F_GETOWNER_UIDS: i32 = 17;

    let fd = file.as_raw_fd();
    let mut owner = [0; 2];
    let mut users = [0; 2];
    // SAFETY: `owner` has the layout of `struct f_owner_ex`, and outlives the call.
    nix::errno::Errno::result(unsafe { libc::fcntl(fd, F_GETOWN_EX, &raw mut owner) })?;
    if owner[1] != 0 {
        // SAFETY: `users` holds two `uid_t`s, and outlives the call.
        nix::errno::Errno::result(unsafe { libc::fcntl(fd, F_GETOWNER_UIDS, &raw mut users) })?;
    }
    // SAFETY: the command has no argument.
    let signal = nix::errno::Errno::result(unsafe { libc::fcntl(fd, F_GETSIG) })?;

    Ok(IoSignals { signal, owner, users })
}

fn compare([one, other]: [i32; 2], kind: i32, indices: [i32; 2]) -> io::Result<Ordering> {
    let [first, second] = indices.map(libc::c_long::from);
    // SAFETY: the call takes five integers and accesses no memory in this process.
    let order = unsafe { libc::syscall(libc::SYS_kcmp, one, other, kind, first, second) };
    match order {
        0 => Ok(Ordering::Equal),
        1 => Ok(Ordering::Less),
        2 => Ok(Ordering::Greater),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Runs a shmctl(2) command that takes no argument on a System V shared memory segment.
///
/// # Errors
/// Fails with `EINVAL` or `EIDRM` if the segment doesn't exist, and with `EPERM` if the caller may
/// not change it.
pub fn control_segment(id: i32, command: i32) -> io::Result<()> {
    // SAFETY: with a null buffer, the call accesses no memory in this process.
    nix::errno::Errno::result(unsafe { libc::shmctl(id, command, null_mut()) })?;
    Ok(())
}
