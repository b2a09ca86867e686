//! Reads a file through a mapping, which is several times faster than read(2), although somebody
//! else may truncate it.
//!
//! A page beyond the end of a file raises `SIGBUS`. The handler replaces the range that its thread
//! is reading with zeros, and the read fails afterwards.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::{null_mut, with_exposed_provenance, with_exposed_provenance_mut};
use std::sync::OnceLock;
use std::sync::atomic::{Ordering, compiler_fence};

use libc::{MAP_ANONYMOUS, MAP_FAILED, MAP_FIXED, MAP_PRIVATE, MAP_SHARED, PROT_READ};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::sys::uio::{RemoteIoVec, process_vm_writev};

use crate::ranges::{PAGE, Span};

thread_local! {
    /// The start and end address of what this thread is reading. The handler empties it.
    static READING: Cell<(usize, usize)> = const { Cell::new((0, 0)) };
}
static PREVIOUS_ACTION: OnceLock<nix::Result<SigAction>> = OnceLock::new();

/// A read-only, shared mapping of the first pages of a file.
#[derive(Debug)]
pub struct MappedFile {
    address: usize,
    pages: usize,
}

impl MappedFile {
    /// Maps the first `pages` pages of `file`. The first call installs the `SIGBUS` handler.
    ///
    /// # Errors
    /// Fails if the handler can't be installed or mmap(2) fails, as when `pages` is zero or the
    /// file isn't open for reading.
    pub fn new(file: BorrowedFd<'_>, pages: usize) -> io::Result<Self> {
        let action = SigAction::new(
            SigHandler::SigAction(on_bus_error),
            SaFlags::SA_ONSTACK,
            SigSet::empty(),
        );

        // SAFETY: the handler makes only system calls, and touches a thread-local that needs no
        // initialization.
        (*PREVIOUS_ACTION.get_or_init(|| unsafe { sigaction(Signal::SIGBUS, &action) }))?;
        Self::map(file, 0, pages, PROT_READ)
    }

    fn map(file: BorrowedFd<'_>, offset: u64, pages: usize, protection: i32) -> io::Result<Self> {
        let length = pages * PAGE;
        // SAFETY: the kernel chooses an unused address.
        let start = unsafe {
            libc::mmap(
                null_mut(),
                length,
                protection,
                MAP_SHARED,
                file.as_raw_fd(),
                offset.cast_signed(),
            )
        };
        if start == MAP_FAILED {
            return Err(io::Error::last_os_error());
        }

        // Keep the mapping out of child processes. A forked helper that inherited it would keep the
        // file, its file system and their space in use.
        // SAFETY: the advice changes nothing in this process.
        unsafe { libc::madvise(start, length, libc::MADV_DONTFORK) };
        Ok(Self { address: start.expose_provenance(), pages })
    }

    pub fn span(&self) -> Span {
        Span::new(self.address as u64, (self.address + self.pages * PAGE) as u64)
    }

    /// Passes `pages` to `read`, which must tolerate bytes that change meanwhile.
    ///
    /// # Errors
    /// Fails if the file has become too short. Those pages of this mapping are then useless.
    pub fn read<T>(&self, pages: Range<usize>, read: impl FnOnce(&[u8]) -> T) -> io::Result<T> {
        assert!(pages.start <= pages.end && pages.end <= self.pages, "the pages must be mapped");
        let range = (self.address + pages.start * PAGE, self.address + pages.end * PAGE);
        READING.set(range);
        compiler_fence(Ordering::SeqCst);

        // SAFETY: the range is mapped and readable until `self` is dropped, and the handler keeps
        // it so. Other processes may write to it, but every value is a valid `u8`.
        let result = read(unsafe {
            std::slice::from_raw_parts(with_exposed_provenance(range.0), range.1 - range.0)
        });
        compiler_fence(Ordering::SeqCst);

        if READING.replace((0, 0)) == range {
            Ok(result)
        } else {
            Err(io::ErrorKind::UnexpectedEof.into())
        }
    }
}

impl Drop for MappedFile {
    fn drop(&mut self) {
        // SAFETY: this value owns the mapping, and no slice of it outlives `read`.
        unsafe { libc::munmap(with_exposed_provenance_mut(self.address), self.pages * PAGE) };
    }
}

/// Writes to a file of huge pages, which has no write(2). The pages should be allocated.
///
/// # Errors
/// Fails if the file can't be mapped for writing. A page that can't be allocated causes `EFAULT`,
/// or `OutOfMemory` after a partial write.
pub fn write_huge_pages(
    file: BorrowedFd<'_>,
    page_bytes: u64,
    offset: u64,
    bytes: &[u8],
) -> io::Result<()> {
    let start = offset - offset % page_bytes;
    let end = (offset + bytes.len() as u64).next_multiple_of(page_bytes);
    let [skipped, length] =
        [offset - start, end - start].map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
    let mapping = MappedFile::map(file, start, length / PAGE, PROT_READ | libc::PROT_WRITE)?;

    // Unlike a copy, this call reports a missing page as an error.
    let remote = [RemoteIoVec { base: mapping.address + skipped, len: bytes.len() }];
    let written = process_vm_writev(nix::unistd::getpid(), &[io::IoSlice::new(bytes)], &remote)?;
    if written == bytes.len() { Ok(()) } else { Err(io::ErrorKind::OutOfMemory.into()) }
}

extern "C" fn on_bus_error(_: libc::c_int, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    let (start, end) = READING.replace((0, 0));
    // SAFETY: the kernel passes a valid `info`. The replaced range belongs to a `MappedFile` that
    // this thread borrows.
    let is_handled = unsafe {
        let flags = MAP_FIXED | MAP_PRIVATE | MAP_ANONYMOUS;
        (start..end).contains(&(*info).si_addr().addr())
            && libc::mmap(with_exposed_provenance_mut(start), end - start, PROT_READ, flags, -1, 0)
                != MAP_FAILED
    };

    if let (false, Some(Ok(previous))) = (is_handled, PREVIOUS_ACTION.get()) {
        // SAFETY: that action was installed before. The faulting instruction runs again, and
        // triggers it.
        let _restored = unsafe { sigaction(Signal::SIGBUS, previous) };
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn children_do_not_inherit_the_mapping() {
        use procfs::process::{Process, VmFlags};

        let mapped = MappedFile::new(tempfile::tempfile().unwrap().as_fd(), 1).unwrap();
        let maps = Process::myself().unwrap().smaps().unwrap();
        let own = maps.iter().find(|map| map.address.0 == mapped.span().start).unwrap();
        assert!(own.extension.vm_flags.contains(VmFlags::DC));
    }

    #[test]
    fn truncation_fails_the_read() {
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&[1; 3 * PAGE]).unwrap();
        let mapped = MappedFile::new(file.as_fd(), 3).unwrap();
        let sum = |pages| {
            mapped
                .read(pages, |bytes| bytes.iter().map(|byte| usize::from(*byte)).sum::<usize>())
                .ok()
        };
        assert_eq!(sum(0..3), Some(3 * PAGE));
        file.set_len(PAGE as u64).unwrap();
        assert_eq!([sum(1..3), sum(0..1)], [None, Some(PAGE)]);
    }
}
