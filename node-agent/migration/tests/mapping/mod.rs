//! A `MAP_SHARED` file mapping, for writes that don't always update the file's timestamps.
#![expect(unsafe_code, reason = "mappings have no safe wrapper")]

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::ptr::{NonNull, null_mut};

/// A shared mapping of a file's content at the time it was mapped. The file must not be truncated
/// while it is mapped.
pub(crate) struct Mapping {
    at: NonNull<u8>,
    length: usize,
}

// SAFETY: the mapping is exclusively owned, and has no thread affinity.
unsafe impl Send for Mapping {}

impl Mapping {
    pub(crate) fn new(path: &Path) -> Option<Self> {
        let file = File::options().read(true).write(true).open(path).ok()?;
        let length = usize::try_from(file.metadata().ok()?.len()).ok()?;
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: a new mapping at an address that the kernel chooses touches no memory that is in
        // use.
        let at = unsafe {
            libc::mmap(null_mut(), length, access, libc::MAP_SHARED, file.as_raw_fd(), 0)
        };
        (at != libc::MAP_FAILED).then_some(Self { at: NonNull::new(at.cast())?, length })
    }

    /// XORs the byte at `offset` (modulo the length) with `value`.
    pub(crate) fn poke(&mut self, offset: usize, value: u8) {
        let offset = offset % self.length;
        // SAFETY: the offset is within the mapping, and the file isn't truncated while mapped.
        unsafe {
            let at = self.at.add(offset);
            at.write_volatile(at.read_volatile() ^ value);
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: nothing refers to the mapping any more.
        let _ = unsafe { libc::munmap(self.at.as_ptr().cast(), self.length) };
    }
}
