//! Asynchronous write protection with userfaultfd: the kernel records the first write to each page without
//! blocking the writer (Documentation/admin-guide/mm/userfaultfd.rst; Linux 6.7).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use crate::ranges::Span;

const API: libc::c_ulong = 0xc018_aa3f;
const REGISTER: libc::c_ulong = 0xc020_aa00;
const WRITE_PROTECT: libc::c_ulong = 0xc018_aa06;

const VERSION: u64 = 0xaa;
const FEATURE_ASYNC: u64 = 1 << 15;
const MODE_WRITE_PROTECT: u64 = 1 << 1;

/// Flags for userfaultfd(2): close-on-exec, nonblocking and `UFFD_USER_MODE_ONLY`. Handling kernel-mode
/// faults would require privileges.
pub const UFFD_CREATE_FLAGS: i32 = libc::O_CLOEXEC | libc::O_NONBLOCK | 1;

/// Creates a userfaultfd for the calling process.
pub fn create_uffd() -> io::Result<OwnedFd> {
    // SAFETY: the call takes an integer and accesses no memory in this process.
    let made = unsafe { libc::syscall(libc::SYS_userfaultfd, UFFD_CREATE_FLAGS) };
    let number = i32::try_from(made).map_err(io::Error::other)?;
    if number < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel just created this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Prepares a new userfaultfd for asynchronous write protection.
pub fn enable_async(uffd: BorrowedFd<'_>) -> io::Result<()> {
    request(uffd, API, [VERSION, FEATURE_ASYNC, 0])
}

/// Registers an address range for write protection.
pub fn register(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    request(uffd, REGISTER, [span.start, span.bytes(), MODE_WRITE_PROTECT, 0])
}

/// Write-protects the pages of a registered address range.
pub fn protect(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    request(uffd, WRITE_PROTECT, [span.start, span.bytes(), 1])
}

fn request<const WORDS: usize>(
    uffd: BorrowedFd<'_>,
    what: libc::c_ulong,
    mut argument: [u64; WORDS],
) -> io::Result<()> {
    // SAFETY: each ioctl above takes a struct of as many 64-bit words as its caller passes, and `argument`
    // outlives the call.
    let done = unsafe { libc::ioctl(uffd.as_raw_fd(), what, argument.as_mut_ptr()) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
