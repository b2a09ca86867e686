//! Options of sockets by their level and number, as bytes.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Reads an option. For some options the kernel first reads a question from `value`.
pub(crate) fn get(socket: BorrowedFd<'_>, (level, option): (i32, i32), value: &mut [u8]) -> io::Result<()> {
    let mut length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: `value` and `length` outlive the call, and the kernel writes no more than `length` bytes. The exception is
    // `MCAST_MSFILTER`, for which it writes as many sources as `value` asks for: `multicast.rs` leaves room for them.
    let done = unsafe {
        libc::getsockopt(socket.as_raw_fd(), level, option, value.as_mut_ptr().cast(), &raw mut length)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets an option.
pub(crate) fn set(socket: BorrowedFd<'_>, (level, option): (i32, i32), value: &[u8]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;
    // SAFETY: `value` outlives the call, and `length` is its size.
    let done = unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, value.as_ptr().cast(), length) };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
