//! Gets and sets socket options as raw bytes, and opens the files that Unix sockets are bound to.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

/// Reads a socket option into `value`. For some options, the kernel also reads input from `value`.
///
/// # Errors
/// Fails with `ENOPROTOOPT` or `EOPNOTSUPP` if the socket has no such option. Other errors depend
/// on the option (getsockopt(2)).
pub fn get(
    socket: BorrowedFd<'_>,
    (level, option): (i32, i32),
    value: &mut [u8],
) -> io::Result<()> {
    let mut length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: `value` and `length` outlive the call, and the kernel writes at most `length` bytes.
    // The exception is `MCAST_MSFILTER`, for which it writes as many sources as `value` requests;
    // `multicast.rs` reserves space for them.
    let done = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    };

    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets a socket option.
///
/// # Errors
/// Fails with `ENOPROTOOPT` or `EOPNOTSUPP` if the socket has no such option, and usually with
/// `EINVAL` for a bad value (setsockopt(2)).
pub fn set(socket: BorrowedFd<'_>, (level, option): (i32, i32), value: &[u8]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: `value` outlives the call, and `length` is its size.
    let done = unsafe {
        libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), length)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Opens the file that a **Unix** socket is bound to, with `O_PATH`.
///
/// # Errors
/// Fails with `InvalidInput` for a socket of another family, with `ENOENT` if the socket isn't
/// bound to a file, and with `EPERM` without `CAP_NET_ADMIN`.
pub fn file(socket: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    const SIOCUNIXFILE: libc::c_ulong = 0x89e0;

    // Other file types may interpret this ioctl number differently.
    if rustix::net::sockopt::socket_domain(socket)? != rustix::net::AddressFamily::UNIX {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    // SAFETY: the request has no argument.
    let fd =
        nix::errno::Errno::result(unsafe { libc::ioctl(socket.as_raw_fd(), SIOCUNIXFILE, 0) })?;
    // SAFETY: the kernel just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
