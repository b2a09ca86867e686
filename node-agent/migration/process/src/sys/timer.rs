//! Reads and sets a timerfd of another process.

use std::os::fd::{AsRawFd, BorrowedFd};
use std::{io, ptr};

use nix::errno::Errno;

/// A `struct timespec`: seconds and nanoseconds.
pub(crate) type Timespec = [i64; 2];
pub const NEVER: Timespec = [0, 0];

/// Returns a timerfd's interval and the time until its next expiration.
///
/// # Errors
/// Fails with `EINVAL` if the descriptor isn't a timerfd.
pub fn get(timer: BorrowedFd<'_>) -> io::Result<[Timespec; 2]> {
    let mut times = [NEVER; 2];
    // SAFETY: `times` has the layout of `struct itimerspec` and outlives the call.
    Errno::result(unsafe { libc::timerfd_gettime(timer.as_raw_fd(), (&raw mut times).cast()) })?;
    Ok(times)
}

/// Sets a timerfd's interval and next expiration, in that order, and resets its expiration count.
/// An expiration of `NEVER` disarms the timer.
///
/// # Errors
/// Fails with `EINVAL` if the descriptor isn't a timerfd, or `flags` or a time is invalid
/// (timerfd_settime(2)).
pub fn set(timer: BorrowedFd<'_>, flags: i32, times: [Timespec; 2]) -> io::Result<()> {
    // SAFETY: `times` has the layout of `struct itimerspec` and outlives the call.
    Errno::result(unsafe {
        libc::timerfd_settime(timer.as_raw_fd(), flags, (&raw const times).cast(), ptr::null_mut())
    })?;
    Ok(())
}

/// Sets the expiration count that the next read of the timerfd returns.
///
/// # Errors
/// Fails with `EINVAL` if `ticks` is zero, and with `ENOTTY` on a kernel without
/// `CONFIG_CHECKPOINT_RESTORE`.
pub fn set_ticks(timer: BorrowedFd<'_>, ticks: u64) -> io::Result<()> {
    const TFD_IOC_SET_TICKS: libc::c_ulong = 0x4008_5400;
    // SAFETY: the kernel reads eight bytes, which outlive the call.
    Errno::result(unsafe { libc::ioctl(timer.as_raw_fd(), TFD_IOC_SET_TICKS, &raw const ticks) })?;
    Ok(())
}
