//! Reads raw `/proc/PID/pagemap` entries, for kernels without the `PAGEMAP_SCAN` ioctl and for
//! soft-dirty bits. A soft-dirty bit shows that a page was written since the bits were last cleared
//! (Documentation/admin-guide/mm/soft-dirty.rst).

use std::fs::{self, File};
use std::io;
use std::sync::OnceLock;

use dray_process::ranges::Span;
use dray_process::sys::pagemap;

use super::frames::UNKNOWN_PFN;

const PRESENT: u64 = 1 << 63;
const SWAPPED: u64 = 1 << 62;
/// The page is file-backed or shared memory.
const FILE: u64 = 1 << 61;
const SOFT_DIRTY: u64 = 1 << 55;
/// Mask for the page frame number (PFN) of a present page. Unprivileged readers see zero.
const FRAME: u64 = (1 << 55) - 1;

/// The pagemap entry of one page.
#[derive(Debug, Clone, Copy)]
pub(super) struct PagemapEntry(u64);

impl PagemapEntry {
    /// Whether the page is private to the process and has content, in RAM or in swap. Guard pages
    /// don't count, nor does the kernel's zero page if its PFN is visible to us.
    pub(super) fn is_present(self) -> bool {
        let is_guard = self.0 & pagemap::GUARD_ENTRY != 0;
        self.0 & (PRESENT | SWAPPED) != 0
            && self.0 & FILE == 0
            && !is_guard
            && (self.frame() == UNKNOWN_PFN || self.frame() != zero_frame())
    }

    /// Whether the page was written since the soft-dirty bits were last cleared.
    pub(super) fn is_soft_dirty(self) -> bool {
        self.0 & SOFT_DIRTY != 0
    }

    /// The page frame number (PFN), or [`UNKNOWN_PFN`].
    pub(super) fn frame(self) -> u32 {
        let frame = if self.0 & PRESENT != 0 { self.0 & FRAME } else { 0 };
        u32::try_from(frame).unwrap_or(UNKNOWN_PFN)
    }
}

/// Calls `each` with the address and the entry of each page of `span`, in ascending order.
pub(super) fn read(
    pagemap: &File,
    span: Span,
    mut each: impl FnMut(u64, PagemapEntry),
) -> io::Result<()> {
    pagemap::for_each_entry(pagemap, span, |address, entry| each(address, PagemapEntry(entry)))
}

/// Clears the soft-dirty bits of a whole process.
pub(super) fn clear(pid: i32) -> io::Result<()> {
    fs::write(format!("/proc/{pid}/clear_refs"), "4")
}

/// Whether the kernel supports soft-dirty bits, tested on a freshly written page.
pub(super) fn soft_dirty_supported() -> io::Result<bool> {
    let fresh = vec![1_u8; 4096];
    own_entry(fresh.as_ptr().addr() as u64).map(PagemapEntry::is_soft_dirty)
}

/// The PFN of the kernel's zero page, which backs memory that was read but never written.
fn zero_frame() -> u32 {
    static ZERO: OnceLock<u32> = OnceLock::new();
    *ZERO.get_or_init(|| {
        let entry = pagemap::with_zero_page(own_entry).and_then(|entry| entry);
        entry.map_or(UNKNOWN_PFN, PagemapEntry::frame)
    })
}

/// Reads the pagemap entry for an address in the current process.
fn own_entry(address: u64) -> io::Result<PagemapEntry> {
    let mut found = PagemapEntry(0);
    read(&File::open("/proc/self/pagemap")?, Span::new(address, address + 1), |_, entry| {
        found = entry
    })?;
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_present_and_soft_dirty_bits() {
        let entries = [
            PRESENT | 7,
            7,
            PRESENT | SOFT_DIRTY | 8,
            SWAPPED | SOFT_DIRTY | 9,
            SOFT_DIRTY,
            SWAPPED | 9,
            SWAPPED | pagemap::GUARD_ENTRY,
        ];

        let decoded = entries.map(|entry| {
            let entry = PagemapEntry(entry);
            (entry.is_present(), entry.is_soft_dirty(), entry.frame())
        });

        let expected = [
            (true, false, 7),
            (false, false, UNKNOWN_PFN),
            (true, true, 8),
            (true, true, UNKNOWN_PFN),
            (false, true, UNKNOWN_PFN),
            (true, false, UNKNOWN_PFN),
            (false, false, UNKNOWN_PFN),
        ];
        assert_eq!(decoded, expected);
    }

    #[test]
    fn written_pages_are_present() {
        let written = vec![1_u8; 3 << 20];
        let start = written.as_ptr().addr() as u64;
        let mut there = 0;
        let pagemap = File::open("/proc/self/pagemap").unwrap();
        let count = |_, entry: PagemapEntry| there += usize::from(entry.is_present());
        read(&pagemap, Span::new(start, start + (3 << 20)), count).unwrap();
        assert!(there >= 768);
    }

    #[test]
    fn zero_page_is_not_present() {
        let entry = pagemap::with_zero_page(own_entry).unwrap().unwrap();
        assert!(
            entry.0 & PRESENT != 0 && (entry.frame() == UNKNOWN_PFN || !entry.is_present()),
            "{entry:?}"
        );
    }
}
