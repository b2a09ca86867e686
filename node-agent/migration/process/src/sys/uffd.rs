//! The userfaultfd(2) operations used to fill in another process's missing pages
//! (ioctl_userfaultfd(2)).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};

use crate::ranges::{PAGE_BYTES, Span};

/// The `USERFAULTFD_IOC_NEW` ioctl on `/dev/userfaultfd`, which creates a userfaultfd for the
/// caller's address space.
pub const NEW: u64 = 0xaa00;

pub(super) const HANDSHAKE: libc::c_ulong = 0xc018_aa3f;
pub(super) const REGISTER: libc::c_ulong = 0xc020_aa00;
const WAKE: libc::c_ulong = 0x8010_aa02;
const COPY: libc::c_ulong = 0xc028_aa03;
const ZERO: libc::c_ulong = 0xc020_aa04;
pub(super) const WRITE_PROTECT: libc::c_ulong = 0xc018_aa06;

/// The userfaultfd API version (`UFFD_API`).
pub(super) const API: u64 = 0xaa;

/// The userfaultfd features to enable: `UFFD_FEATURE_EVENT_{FORK,REMAP,REMOVE,UNMAP}`.
const EVENTS: u64 = 1 << 1 | 1 << 2 | 1 << 3 | 1 << 6;

/// The userfaultfd registration mode `UFFDIO_REGISTER_MODE_MISSING`, which reports faults on
/// missing pages.
const MISSING: u64 = 1;

/// The size of `struct uffd_msg`.
const MESSAGE_BYTES: usize = 32;

/// Maximum number of userfaultfd events per read. Each thread has at most one fault pending, so
/// more would rarely be filled.
const EVENTS_PER_READ: usize = 16;

/// The userfaultfd of one address space.
#[derive(Debug)]
pub struct Uffd(OwnedFd);

/// A userfaultfd event. The thread that caused the event blocks until the event is read.
#[derive(Debug)]
pub enum UffdEvent {
    /// A thread accessed a missing page and is waiting for it.
    Fault { address: u64 },
    /// The process forked. Holds the userfaultfd for the child's address space.
    Forked(Uffd),
    /// A memory range was moved by mremap(2).
    Remapped { from: u64, to: u64, bytes: u64 },
    /// The contents of these pages were discarded, but the pages are still mapped.
    Removed(Span),
    /// This address range was unmapped.
    Unmapped(Span),
}

/// A failed attempt to fill missing pages through a userfaultfd, with the progress made before the
/// error.
#[derive(Debug)]
pub struct FillError {
    /// Number of bytes filled from the start of the range.
    pub done: u64,
    pub cause: rustix::io::Errno,
}

impl AsFd for Uffd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Uffd {
    /// Takes ownership of a descriptor created with [`NEW`] and enables fork, remap, remove and
    /// unmap events. The descriptor must be nonblocking.
    ///
    /// # Errors
    /// Fails with `EPERM` without `CAP_SYS_PTRACE`, which fork events need, and with `EINVAL` if
    /// the userfaultfd is already initialized. The descriptor is then closed.
    pub fn new(fd: OwnedFd) -> io::Result<Self> {
        let uffd = Self(fd);
        request(&uffd, HANDSHAKE, &mut [API, EVENTS, 0])?;
        Ok(uffd)
    }

    /// Registers `span` for missing-page faults.
    ///
    /// # Errors
    /// Fails with `EINVAL` if `span` is unaligned, unmapped or has an unsupported kind of mapping,
    /// and with `EBUSY` if another userfaultfd has registered a part of it.
    pub fn register(&self, span: Span) -> io::Result<()> {
        Ok(request(self, REGISTER, &mut [span.start, span.bytes(), MISSING, 0])?)
    }

    /// Fills missing pages starting at `address` and wakes the threads waiting for them.
    ///
    /// # Errors
    /// The cause is `EEXIST` if the first page is present, `ENOENT` if the range is no longer
    /// registered, `ESRCH` after an exit, and `EAGAIN` after a partial copy or while mappings
    /// change.
    pub fn copy(&self, address: u64, pages: &[u8]) -> Result<(), FillError> {
        let source = pages.as_ptr().expose_provenance() as u64;
        let mut argument = [address, source, pages.len() as u64, 0, 0];
        let done = request(self, COPY, &mut argument);
        done.map_err(|cause| FillError { done: bytes_filled(argument[4]), cause })
    }

    /// Fills a missing page with zeros, and wakes the threads that wait for it.
    ///
    /// # Errors
    /// The cause is `EEXIST` if the page is present, `ENOENT` if it is no longer registered,
    /// `ESRCH` after an exit, and `EAGAIN` while mappings change.
    pub fn zero(&self, address: u64) -> Result<(), FillError> {
        let mut argument = [address, PAGE_BYTES, 0, 0];
        let done = request(self, ZERO, &mut argument);
        done.map_err(|cause| FillError { done: bytes_filled(argument[3]), cause })
    }

    /// Wakes the threads waiting for a page in `span`, so that they retry the access.
    ///
    /// # Errors
    /// Fails with `EINVAL` if `span` is empty, unaligned or outside the address space.
    pub fn wake(&self, span: Span) -> io::Result<()> {
        Ok(request(self, WAKE, &mut [span.start, span.bytes()])?)
    }

    /// Returns whether no process uses the address space any more. Probes by removing a nonexistent
    /// write protection, which has no side effects.
    pub fn has_exited(&self) -> bool {
        const ANYWHERE: u64 = 1 << 20;
        request(self, WRITE_PROTECT, &mut [ANYWHERE, PAGE_BYTES, 0]) == Err(rustix::io::Errno::SRCH)
    }

    /// Reads the pending userfaultfd events.
    ///
    /// # Errors
    /// Fails if no descriptor can be allocated for a forked child's userfaultfd; that event can
    /// then be read again later. Also fails on an unknown kind of event.
    pub fn read(&self) -> io::Result<Vec<UffdEvent>> {
        let mut buffer = [0_u8; EVENTS_PER_READ * MESSAGE_BYTES];
        match rustix::io::read(&self.0, &mut buffer) {
            Ok(length) => {
                let (messages, _) = buffer[..length].as_chunks::<MESSAGE_BYTES>();
                messages.iter().map(parse).collect()
            }
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => Ok(Vec::new()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// Runs a userfaultfd ioctl.
pub(super) fn request(
    uffd: impl AsFd,
    what: libc::c_ulong,
    argument: &mut [u64],
) -> rustix::io::Result<()> {
    // SAFETY: each ioctl above takes a struct of as many 64-bit words as its caller passes, and
    // `argument` outlives the call. COPY also reads our pages, which its caller has borrowed. Only
    // another process's memory is modified.
    let done = unsafe { libc::ioctl(uffd.as_fd().as_raw_fd(), what, argument.as_mut_ptr()) };
    if done == 0 {
        Ok(())
    } else {
        Err(rustix::io::Errno::from_raw_os_error(nix::errno::Errno::last_raw()))
    }
}

/// Converts the result field of `UFFDIO_COPY` or `UFFDIO_ZEROPAGE` to a byte count. A negative
/// result is an errno and counts as 0.
fn bytes_filled(result: u64) -> u64 {
    u64::try_from(result.cast_signed()).unwrap_or(0)
}

fn parse(message: &[u8; MESSAGE_BYTES]) -> io::Result<UffdEvent> {
    let (words, _) = message.as_chunks::<8>();
    let word = |at: usize| u64::from_ne_bytes(words[at]);
    let span = Span { start: word(1), end: word(2) };
    match message[0] {
        0x12 => Ok(UffdEvent::Fault { address: word(2) / PAGE_BYTES * PAGE_BYTES }),
        0x13 => {
            let [a, b, c, d, ..] = words[1];
            // SAFETY: the kernel just installed this descriptor for the reader of the event, so
            // nothing else owns it.
            Ok(UffdEvent::Forked(Uffd(unsafe {
                OwnedFd::from_raw_fd(i32::from_ne_bytes([a, b, c, d]))
            })))
        }
        0x14 => Ok(UffdEvent::Remapped { from: word(1), to: word(2), bytes: word(3) }),
        0x15 => Ok(UffdEvent::Removed(span)),
        0x16 => Ok(UffdEvent::Unmapped(span)),
        other => Err(io::Error::other(format!("unexpected userfaultfd event {other:#x}"))),
    }
}
