//! Reads `/proc/PID/pagemap` page by page, for kernels that can't scan it, and for soft-dirty bits. These bits say which
//! pages were written since the bits were last cleared (Documentation/admin-guide/mm/soft-dirty.rst).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use super::frames::UNKNOWN;
use checkpoint_process::ranges::{PAGE_BYTES, Span};
use checkpoint_process::sys::pagemap;

/// The size of an entry in bytes.
const ENTRY: u64 = 8;

/// How many pages' entries are read at a time.
const STEP: u64 = 8192;

const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
/// The page is a file's, or is memory that processes share.
const FILE: u64 = 1 << 61;
const SOFT_DIRTY: u64 = 1 << 55;
/// The bits that say in which frame of memory a present page is. They are zero for processes that may not know.
const FRAME: u64 = (1 << 55) - 1;

/// What the kernel says of one page.
#[derive(Debug, Clone, Copy)]
pub(super) struct Entry(u64);

impl Entry {
    /// Whether the page is the process's own and has content, in memory or in swap. Guard pages have none. The kernel's page
    /// of zeros has none either, if we may know its frame.
    pub(super) fn is_there(self) -> bool {
        let is_guard = self.0 & pagemap::GUARD_ENTRY != 0;
        self.0 & (PRESENT | SWAPPED) != 0
            && self.0 & FILE == 0
            && !is_guard
            && (self.frame() == UNKNOWN || self.frame() != zero_frame())
    }

    /// Whether the page has been written since the bits were cleared.
    pub(super) fn is_soft_dirty(self) -> bool {
        self.0 & SOFT_DIRTY != 0
    }

    /// The frame of memory that the page is in.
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

/// Whether this kernel keeps soft-dirty bits. If it does, a page that we have just written has one.
pub(super) fn are_kept() -> io::Result<bool> {
    let fresh = vec![1_u8; 4096];
    own(fresh.as_ptr().addr() as u64).map(Entry::is_soft_dirty)
}

/// The frame of the kernel's page of zeros. A process that reads memory which was never written sees that page.
fn zero_frame() -> u32 {
    static ZERO: OnceLock<u32> = OnceLock::new();
    *ZERO.get_or_init(|| {
        let entry = pagemap::with_page_of_zeros(own).and_then(|entry| entry);
        entry.map_or(UNKNOWN, Entry::frame)
    })
}

/// The entry of a page of this process.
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
