//! Protects memory against writes by a userfaultfd, asynchronously: the kernel notes the first write to a page, and nobody
//! waits (Documentation/admin-guide/mm/userfaultfd.rst; Linux 6.7).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use crate::ranges::Span;

const API: libc::c_ulong = 0xc018_aa3f;
const REGISTER: libc::c_ulong = 0xc020_aa00;
const WRITE_PROTECT: libc::c_ulong = 0xc018_aa06;

const VERSION: u64 = 0xaa;
const FEATURE_ASYNC: u64 = 1 << 15;
const MODE_WRITE_PROTECT: u64 = 1 << 1;

/// The flags for making a userfaultfd. It is closed on exec, doesn't block, and isn't for faults of the kernel, which would
/// need a privilege.
pub const MAKE_FLAGS: i32 = libc::O_CLOEXEC | libc::O_NONBLOCK | 1;

/// Makes a userfaultfd of this process.
pub fn own() -> io::Result<OwnedFd> {
    // SAFETY: the call takes a number and touches no memory of ours.
    let made = unsafe { libc::syscall(libc::SYS_userfaultfd, MAKE_FLAGS) };
    let number = i32::try_from(made).map_err(io::Error::other)?;
    if number < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: just made, and nobody else's.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Prepares a new userfaultfd for asynchronous write protection.
pub fn begin(uffd: BorrowedFd<'_>) -> io::Result<()> {
    request(uffd, API, [VERSION, FEATURE_ASYNC, 0])
}

/// Registers a mapping.
pub fn register(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    request(uffd, REGISTER, [span.start, span.bytes(), MODE_WRITE_PROTECT, 0])
}

/// Protects pages of a registered mapping.
pub fn protect(uffd: BorrowedFd<'_>, span: Span) -> io::Result<()> {
    request(uffd, WRITE_PROTECT, [span.start, span.bytes(), 1])
}

fn request<const WORDS: usize>(
    uffd: BorrowedFd<'_>,
    what: libc::c_ulong,
    mut argument: [u64; WORDS],
) -> io::Result<()> {
    // SAFETY: each of the requests above takes a structure of as many 64-bit numbers as it is given; it outlives the call.
    let done = unsafe { libc::ioctl(uffd.as_raw_fd(), what, argument.as_mut_ptr()) };
    if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
