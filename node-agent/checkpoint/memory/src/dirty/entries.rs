//! Reads raw `/proc/PID/pagemap` entries, for kernels without the `PAGEMAP_SCAN` ioctl and for soft-dirty
//! bits. A soft-dirty bit shows that a page was written since the bits were last cleared
//! (Documentation/admin-guide/mm/soft-dirty.rst).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use super::frames::UNKNOWN;
use checkpoint_process::ranges::{PAGE_BYTES, Span};
use checkpoint_process::sys::pagemap;

/// Size of a pagemap entry.
const ENTRY: u64 = 8;

/// Number of pagemap entries per read.
const STEP: u64 = 8192;

const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
/// The page is file-backed or shared memory.
const FILE: u64 = 1 << 61;
const SOFT_DIRTY: u64 = 1 << 55;
/// Mask for the page frame number (PFN) of a present page. Unprivileged readers see zero.
const FRAME: u64 = (1 << 55) - 1;

/// The pagemap entry of one page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry(u64);

impl Entry {
    /// Whether the page is private to the process and has content, in RAM or in swap. Guard pages don't
    /// count, nor does the kernel's zero page if its PFN is visible to us.
    pub(super) fn is_there(self) -> bool {
        let is_guard = self.0 & pagemap::GUARD_ENTRY != 0;
        self.0 & (PRESENT | SWAPPED) != 0
            && self.0 & FILE == 0
            && !is_guard
            && (self.frame() == UNKNOWN || self.frame() != zero_frame())
    }

    /// Whether the page was written since the soft-dirty bits were last cleared.
    pub(super) fn is_soft_dirty(self) -> bool {
        self.0 & SOFT_DIRTY != 0
    }

    /// The page frame number (PFN), or [`UNKNOWN`].
    pub(super) fn frame(self) -> u32 {
        let frame = if self.0 & PRESENT != 0 { self.0 & FRAME } else { 0 };
        u32::try_from(frame).unwrap_or(UNKNOWN)
    }
}

/// Calls `each` with the address and the entry of each page of `span`, in ascending order.
pub(super) fn read(pagemap: &File, span: Span, mut each: impl FnMut(u64, Entry)) -> io::Result<()> {
    let mut bytes = Vec::new();
    let mut rest = span;
    while !rest.is_empty() {
        let part = Span { end: rest.end.min(rest.start + STEP * PAGE_BYTES), ..rest };
        bytes.resize(usize::try_from(part.bytes() / PAGE_BYTES * ENTRY).map_err(io::Error::other)?, 0);
        pagemap.read_exact_at(&mut bytes, part.start / PAGE_BYTES * ENTRY)?;
        let (entries, _) = bytes.as_chunks();
        for (entry, address) in entries.iter().zip((part.start..).step_by(4096)) {
            each(address, Entry(u64::from_ne_bytes(*entry)));
        }
        rest.start = part.end;
    }
    Ok(())
}

/// Clears the soft-dirty bits of a whole process.
pub(super) fn clear(pid: i32) -> io::Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "4")
}

/// Whether the kernel supports soft-dirty bits, tested on a freshly written page.
pub(super) fn are_kept() -> io::Result<bool> {
    let fresh = vec![1_u8; 4096];
    own(fresh.as_ptr().addr() as u64).map(Entry::is_soft_dirty)
}

/// The PFN of the kernel's zero page, which backs memory that was read but never written.
fn zero_frame() -> u32 {
    static ZERO: OnceLock<u32> = OnceLock::new();
    *ZERO.get_or_init(|| {
        let entry = pagemap::with_page_of_zeros(own).and_then(|entry| entry);
        entry.map_or(UNKNOWN, Entry::frame)
    })
}

/// Reads the pagemap entry for an address in the current process.
fn own(address: u64) -> io::Result<Entry> {
    let mut found = Entry(0);
    read(&File::open("/proc/self/pagemap")?, Span::new(address, address + 1), |_, entry| found = entry)?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_tell_what_is_there_and_what_was_written() {
        let entries = [
            PRESENT | 7,
            7,
            PRESENT | SOFT_DIRTY | 8,
            SWAPPED | SOFT_DIRTY | 9,
            SOFT_DIRTY,
            SWAPPED | 9,
            SWAPPED | pagemap::GUARD_ENTRY,
        ];
        let told = entries.map(|entry| {
            let entry = Entry(entry);
            (entry.is_there(), entry.is_soft_dirty(), entry.frame())
        });
        let expected = [
            (true, false, 7),
            (false, false, UNKNOWN),
            (true, true, 8),
            (true, true, UNKNOWN),
            (false, true, UNKNOWN),
            (true, false, UNKNOWN),
            (false, false, UNKNOWN),
        ];
        assert_eq!(told, expected);
    }

    #[test]
    fn pages_are_there_when_they_have_been_written() {
        let written = vec![1_u8; 3 << 20];
        let start = written.as_ptr().addr() as u64;
        let mut there = 0;
        let pagemap = File::open("/proc/self/pagemap").unwrap();
        let count = |_, entry: Entry| there += usize::from(entry.is_there());
        read(&pagemap, Span::new(start, start + (3 << 20)), count).unwrap();
        assert!(there >= 768);
    }

    #[test]
    fn the_page_of_zeros_is_not_there() {
        let entry = pagemap::with_page_of_zeros(own).unwrap().unwrap();
        assert!(entry.0 & PRESENT != 0 && (entry.frame() == UNKNOWN || !entry.is_there()), "{entry:?}");
    }
}
