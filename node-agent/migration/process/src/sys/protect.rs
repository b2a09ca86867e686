//! Asynchronous write protection with userfaultfd: the kernel records the first write to each page
//! without blocking the writer (Documentation/admin-guide/mm/userfaultfd.rst; Linux 6.7).

use std::io;
use std::os::fd::{BorrowedFd, FromRawFd, OwnedFd};

use nix::errno::Errno;

use super::uffd::{API, HANDSHAKE, REGISTER, WRITE_PROTECT, request};
use crate::ranges::Span;

const FEATURE_ASYNC: u64 = 1 << 15;
const MODE_WRITE_PROTECT: u64 = 1 << 1;

/// Flags for userfaultfd(2): close-on-exec, nonblocking and `UFFD_USER_MODE_ONLY`. Handling
/// kernel-mode faults would require privileges.
pub const UFFD_CREATE_FLAGS: i32 = libc::O_CLOEXEC | libc::O_NONBLOCK | 1;

/// Creates a userfaultfd for the calling process.
///
/// # Errors
/// Fails with `ENOSYS` on a kernel without userfaultfd, and with `EMFILE` if this process is out of
/// descriptors.
pub fn create_uffd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes an integer and accesses no memory in this process.
    let made = Errno::result(unsafe { libc::syscall(libc::SYS_userfaultfd, UFFD_CREATE_FLAGS) })?;
    let number = i32::try_from(made).map_err(io::Error::other)?;
    // SAFETY: the kernel just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Prepares a new userfaultfd for asynchronous write protection.
///
/// # Errors
/// Fails with `EINVAL` before Linux 6.7, or if the userfaultfd is already initialized.
pub fn enable_async(uffd: BorrowedFd<'_>) -> io::Result<()> {
    Ok(request(uffd, HANDSHAKE, &mut [API, FEATURE_ASYNC, 0])?)
}

/// Registers an address range for write protection.
///
/// # Errors
/// Fails with `EINVAL` if `span` is unaligned, unmapped or has an unsupported kind of mapping, and
/// with `EBUSY` if another userfaultfd has registered a part of it.
pub fn register(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    Ok(request(uffd, REGISTER, &mut [span.start, span.bytes(), MODE_WRITE_PROTECT, 0])?)
}

/// Write-protects the pages of a registered address range.
///
/// # Errors
/// Fails with `ENOENT` if the range isn't registered, and with `ESRCH` if the process has exited.
pub fn protect(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    Ok(request(uffd, WRITE_PROTECT, &mut [span.start, span.bytes(), 1])?)
}
