//! System calls that have no safe wrapper. This file covers TCP socket options; its submodules
//! mostly inspect and control other processes.
#![expect(unsafe_code, reason = "these calls have no safe wrapper")]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

pub mod fork;
pub mod mapped;
pub mod notify;
pub mod pagemap;
pub mod process;
pub mod protect;
pub mod ptrace;
pub mod sched;
pub mod socket;
pub mod terminal;
pub mod timer;
pub mod uffd;

/// Returns whether a TCP socket is in repair mode (tcp(7), `TCP_REPAIR`).
///
/// # Errors
/// Fails for non-TCP sockets.
pub fn is_in_repair(socket: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(tcp_option(socket, libc::TCP_REPAIR)? != 0)
}

/// Returns a listener's `TCP_DEFER_ACCEPT` period in seconds (tcp(7)).
///
/// # Errors
/// Fails for non-TCP sockets.
pub fn deferred_seconds(socket: BorrowedFd<'_>) -> io::Result<u32> {
    tcp_option(socket, libc::TCP_DEFER_ACCEPT).map(i32::unsigned_abs)
}

fn tcp_option(socket: BorrowedFd<'_>, option: libc::c_int) -> io::Result<libc::c_int> {
    let mut value = [0; size_of::<libc::c_int>()];
    socket::get(socket, (libc::IPPROTO_TCP, option), &mut value)?;
    Ok(libc::c_int::from_ne_bytes(value))
}

/// Returns whether a TCP socket has an upper layer protocol such as TLS (`TCP_ULP` in linux/tcp.h).
/// Returns false for non-TCP sockets and on kernels without ULP support.
pub fn has_upper_protocol(socket: BorrowedFd<'_>) -> bool {
    const TCP_ULP: libc::c_int = 31;
    // The value of `TCP_ULP_NAME_MAX` in net/tcp.h.
    let mut name = [0_u8; 16];
    socket::get(socket, (libc::IPPROTO_TCP, TCP_ULP), &mut name).is_ok() && name[0] != 0
}

/// Chooses the number of an inotify instance's next watch (`INOTIFY_IOC_SETNEXTWD`).
///
/// # Errors
/// Fails with `EINVAL` if `number` isn't positive, and with `ENOTTY` on a kernel without
/// `CONFIG_CHECKPOINT_RESTORE`.
pub fn set_next_watch(inotify: BorrowedFd<'_>, number: i32) -> io::Result<()> {
    const SET_NEXT_WATCH: libc::Ioctl = 0x4004_4900;
    // SAFETY: the request takes a number, and reads no memory.
    let result =
        unsafe { libc::ioctl(inotify.as_raw_fd(), SET_NEXT_WATCH, libc::c_long::from(number)) };
    nix::errno::Errno::result(result)?;
    Ok(())
}

/// Returns the number of bytes in a socket's send queue that the peer hasn't acknowledged (tcp(7),
/// `SIOCOUTQ`).
///
/// # Errors
/// Fails with `EINVAL` for a listening TCP socket.
pub fn unacknowledged_bytes(socket: BorrowedFd<'_>) -> io::Result<libc::c_int> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: `bytes` outlives the call, and the kernel writes one int. `SIOCOUTQ` has the value of
    // `TIOCOUTQ`.
    let done = unsafe { libc::ioctl(socket.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if done == 0 { Ok(bytes) } else { Err(io::Error::last_os_error()) }
}

/// Takes a TCP socket out of repair mode. The kernel then sends a window probe to the peer.
///
/// # Errors
/// Fails for non-TCP sockets, and with `EPERM` without `CAP_NET_ADMIN` in the socket's network
/// namespace.
pub fn leave_repair(socket: BorrowedFd<'_>) -> io::Result<()> {
    let off: libc::c_int = 0;
    socket::set(socket, (libc::IPPROTO_TCP, libc::TCP_REPAIR), &off.to_ne_bytes())
}
