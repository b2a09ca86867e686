//! Handles another process's system calls through seccomp user notifications (seccomp_unotify(2)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;

const RECEIVE: libc::c_ulong = 0xc050_2100;
const SEND: libc::c_ulong = 0xc018_2101;
const IS_VALID: libc::c_ulong = 0x4008_2102;
const ADD_DESCRIPTOR: libc::c_ulong = 0x4018_2103;
const SET_FLAGS: libc::c_ulong = 0x4008_2104;

/// The value of `SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP`.
const SYNC_WAKE_UP: u64 = 1;

/// An intercepted system call that is blocked until it gets a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InterceptedSyscall {
    pub(crate) id: u64,
    pub pid: i32,
    pub number: i32,
    pub arguments: [u64; 6],
}

/// The response to an intercepted system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyscallReply {
    /// Skip the system call and return this value to the caller.
    Returns(i64),
    /// Let the kernel execute the system call.
    Continue,
    /// The response to the intercepted system call was already sent by [`reply_with_fd`].
    AlreadySent,
}

/// Makes the seccomp supervisor and the intercepted process wake each other on the same CPU, which
/// is faster than a cross-CPU wakeup (Linux 6.6).
pub fn enable_sync_wake_up(listener: BorrowedFd<'_>) {
    // SAFETY: the ioctl takes an integer. Older kernels reject it without side effects.
    let _known = unsafe { libc::ioctl(listener.as_raw_fd(), SET_FLAGS, SYNC_WAKE_UP) };
}

/// Receives the next intercepted system call.
///
/// # Errors
/// Fails with `ENOENT` if the calling thread was killed or its system call was interrupted
/// meanwhile, and with `EINTR` if a signal interrupts the wait.
pub fn receive(listener: BorrowedFd<'_>) -> io::Result<InterceptedSyscall> {
    // SAFETY: the struct contains only integers, so all zeros is valid. The kernel requires it to
    // be zeroed.
    let mut found: libc::seccomp_notif = unsafe { std::mem::zeroed() };
    // SAFETY: `found` is what this request writes to, and outlives the call.
    Errno::result(unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut found) })?;
    let libc::seccomp_notif { id, pid, data, .. } = found;
    Ok(InterceptedSyscall { id, pid: pid.cast_signed(), number: data.nr, arguments: data.args })
}

/// Returns whether the system call that seccomp intercepted is still waiting for a response. If it
/// isn't, anything read about its process may be stale.
pub fn is_waiting(listener: BorrowedFd<'_>, call: &InterceptedSyscall) -> bool {
    // SAFETY: the request reads one 64-bit number, which outlives the call.
    unsafe { libc::ioctl(listener.as_raw_fd(), IS_VALID, &raw const call.id) == 0 }
}

/// Sends the response to an intercepted system call.
///
/// # Errors
/// Fails with `ENOENT` if the system call is no longer waiting, and with `EINPROGRESS` if it
/// already has a response.
pub fn reply(
    listener: BorrowedFd<'_>,
    call: &InterceptedSyscall,
    reply: SyscallReply,
) -> io::Result<()> {
    #[expect(clippy::cast_possible_truncation, reason = "the flag is 1")]
    const FLAG_CONTINUE: u32 = libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32;

    let (val, flags) = match reply {
        SyscallReply::Returns(value) => (value, 0),
        SyscallReply::Continue => (0, FLAG_CONTINUE),
        SyscallReply::AlreadySent => return Ok(()),
    };
    let mut response = libc::seccomp_notif_resp { id: call.id, val, error: 0, flags };

    // SAFETY: `response` is what this request reads, and outlives the call.
    let done = unsafe { libc::ioctl(listener.as_raw_fd(), SEND, &raw mut response) };
    if done != 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Installs a duplicate of `fd` in the intercepted process and completes the system call with the
/// new descriptor number.
///
/// # Errors
/// Fails with `ENOENT` or `ESRCH` if the system call is no longer waiting. If the process is out of
/// descriptors, the error is `EMFILE` and the system call still needs a response.
pub fn reply_with_fd(
    listener: BorrowedFd<'_>,
    call: &InterceptedSyscall,
    fd: BorrowedFd<'_>,
) -> io::Result<()> {
    #[expect(clippy::cast_possible_truncation, reason = "the flag is 2")]
    const FLAG_SEND: u32 = libc::SECCOMP_ADDFD_FLAG_SEND as u32;

    // struct seccomp_notif_addfd: notification ID, flags, source fd, new fd (any), new fd flags
    // (none).
    let words =
        [call.id, u64::from(FLAG_SEND) | u64::from(fd.as_raw_fd().cast_unsigned()) << 32, 0];
    // SAFETY: `words` is the structure that this request reads, on a little-endian machine, and
    // outlives the call.
    let done = unsafe { libc::ioctl(listener.as_raw_fd(), ADD_DESCRIPTOR, words.as_ptr()) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
