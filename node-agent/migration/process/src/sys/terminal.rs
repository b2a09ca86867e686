//! Identifies the terminal device behind a file descriptor (ioctl_tty(2)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

/// Returns the device number of a terminal's slave side, even if the descriptor refers to the
/// master or to `/dev/tty`.
///
/// # Errors
/// Fails with `ENOTTY` if the descriptor isn't a terminal, and with `EIO` after a hangup.
pub fn slave_device(terminal: BorrowedFd<'_>) -> io::Result<u64> {
    let mut device: libc::c_uint = 0;
    // SAFETY: `device` outlives the call, and the kernel writes one unsigned int.
    let done = unsafe { libc::ioctl(terminal.as_raw_fd(), libc::TIOCGDEV, &raw mut device) };
    if done == 0 { Ok(device.into()) } else { Err(io::Error::last_os_error()) }
}
