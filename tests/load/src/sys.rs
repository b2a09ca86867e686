//! Wrappers around `mmap` and `madvise`.
#![expect(unsafe_code, reason = "mmap has no safe wrapper")]

use std::ffi::c_void;
use std::fs::File;
use std::num::NonZeroUsize;
use std::os::fd::AsRawFd;
use std::ptr::NonNull;
use std::sync::atomic::AtomicU64;

use anyhow::{Context, Result};
use nix::sys::mman::{MapFlags, MmapAdvise, ProtFlags, madvise, mmap, mmap_anonymous, munmap};

/// Maps the first `words` words of a file, which must be at least that long. The mapping is never
/// removed.
pub(crate) fn map_shared(file: &File, words: usize) -> Result<&'static [AtomicU64]> {
    let bytes = NonZeroUsize::new(words * size_of::<AtomicU64>())
        .context("mapping size must not be zero")?;
    let protection = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
    // SAFETY: the kernel picks an unused address, so no existing memory is affected.
    let start = unsafe { mmap(None, bytes, protection, MapFlags::MAP_SHARED, file, 0) }
        .context("failed to mmap the file")?;

    // SAFETY: the mapping is page-aligned, `words` long, initialized (zero or written by this
    // process) and never unmapped. The file is never truncated, and all access is atomic.
    Ok(unsafe { std::slice::from_raw_parts(start.as_ptr().cast(), words) })
}

const PAGE_BYTES: usize = 4096;

/// `MADV_GUARD_INSTALL` (Linux 6.13): makes any later access to the page fault.
const MADV_GUARD_INSTALL: i32 = 102;

/// A private anonymous mapping that is unmapped on drop. It is followed by a guard page, like the
/// one below a thread's stack.
pub(crate) struct Block {
    start: NonNull<c_void>,
    /// Size excluding the guard page.
    bytes: NonZeroUsize,
    /// False on kernels without `MADV_GUARD_INSTALL`.
    has_guard: bool,
}

// SAFETY: the block owns its mapping exclusively.
unsafe impl Send for Block {}

impl Block {
    /// Maps `words` zeroed words.
    pub(crate) fn new(words: usize) -> Result<Block> {
        let bytes =
            NonZeroUsize::new(words * size_of::<u64>()).context("mapping size must not be zero")?;
        let all = bytes.checked_add(PAGE_BYTES).context("mapping size overflows")?;
        let protection = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;

        // SAFETY: the kernel picks an unused address, so no existing memory is affected.
        let start = unsafe { mmap_anonymous(None, all, protection, MapFlags::MAP_PRIVATE) }
            .context("failed to mmap a block")?;
        let mut block = Block { start, bytes, has_guard: false };
        // SAFETY: this affects only the last page of the mapping, which is never read or written.
        block.has_guard =
            unsafe { libc::madvise(block.guard(), PAGE_BYTES, MADV_GUARD_INSTALL) } == 0;

        Ok(block)
    }

    fn guard(&self) -> *mut c_void {
        self.start.as_ptr().wrapping_byte_add(self.bytes.get())
    }

    /// Returns whether the guard page is still unreadable. Always true on kernels without guard
    /// pages.
    pub(crate) fn is_guarded(&self) -> Result<bool> {
        let (_reader, writer) = std::io::pipe()?;
        // SAFETY: the kernel either reads the byte or returns an error.
        let written = unsafe { libc::write(writer.as_raw_fd(), self.guard(), 1) };
        Ok(!self.has_guard || written < 0)
    }

    pub(crate) fn words(&mut self) -> &mut [u64] {
        // SAFETY: the mapping is page-aligned and `self.bytes` long, and the slice borrows the
        // block for its whole lifetime.
        unsafe {
            std::slice::from_raw_parts_mut(
                self.start.as_ptr().cast(),
                self.bytes.get() / size_of::<u64>(),
            )
        }
    }

    /// Releases the pages but keeps the mapping (`MADV_DONTNEED`), so the block reads as zero
    /// afterwards.
    pub(crate) fn discard(&mut self) -> Result<()> {
        // SAFETY: no references to the words exist, and zero is a valid `u64`.
        unsafe { madvise(self.start, self.bytes.get(), MmapAdvise::MADV_DONTNEED) }
            .context("madvise(MADV_DONTNEED) failed")
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        // SAFETY: no references to the words exist, and this is exactly the range that was mapped.
        let unmapped = unsafe { munmap(self.start, self.bytes.get() + PAGE_BYTES) };
        debug_assert!(unmapped.is_ok(), "failed to unmap a block");
    }
}
