//! Scans `/proc/PID/pagemap` with the `PAGEMAP_SCAN` ioctl (Documentation/admin-guide/mm/pagemap.rst; Linux
//! 6.7).

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::ptr;
use std::sync::OnceLock;

use crate::ranges::{PAGE_BYTES, Span};

/// The size of a page in bytes.
const PAGE: usize = 4096;

/// The request `_IOWR('f', 16, struct pm_scan_arg)`.
pub const PAGEMAP_SCAN: libc::c_ulong = 0xc060_6610;

/// Page categories of `PAGEMAP_SCAN` (`PAGE_IS_*`).
pub mod category {
    /// The page was written since it was write-protected, or was never write-protected.
    pub const WRITTEN: u64 = 1 << 1;
    /// The page is file-backed or shared memory.
    pub const FILE: u64 = 1 << 2;
    /// The page is in memory.
    pub const PRESENT: u64 = 1 << 3;
    /// The page is in swap.
    pub const SWAPPED: u64 = 1 << 4;
    /// The page is the kernel's shared zero page.
    pub const ZERO: u64 = 1 << 5;
    /// The page is a guard page, which must not be touched (`MADV_GUARD_INSTALL`; Linux 6.15). It has no content, and the
    /// kernel also counts it as swapped.
    pub const GUARD: u64 = 1 << 8;
}

/// The bit of an entry of `/proc/PID/pagemap` that marks a guard page ([`category::GUARD`]). Earlier kernels never set it.
pub const GUARD_ENTRY: u64 = 1 << 58;

/// Returns [`category::GUARD`] if the kernel supports it, and 0 otherwise. Scanning for an unsupported
/// category fails.
pub fn supported_guard_category() -> u64 {
    static GUARD: OnceLock<u64> = OnceLock::new();
    *GUARD.get_or_init(|| if supports_categories(category::GUARD) { category::GUARD } else { 0 })
}

/// Returns whether the kernel can scan for these page categories.
pub fn supports_categories(categories: u64) -> bool {
    let scan = PagemapScan { return_mask: categories, ..PagemapScan::default() };
    let span = Span { start: PAGE_BYTES, end: 2 * PAGE_BYTES };
    File::open("/proc/self/pagemap")
        .and_then(|file| scan.run(file.as_fd(), span, &mut [PageRegion::default()]))
        .is_ok()
}

/// Flags of `PAGEMAP_SCAN` (`PM_SCAN_*`).
pub mod flag {
    /// Write-protect the matching pages.
    pub const PROTECT: u64 = 1 << 0;
    /// Makes `PAGEMAP_SCAN` fail with `EPERM` if a mapping isn't registered for asynchronous userfaultfd
    /// write protection.
    pub const ALL_REGISTERED: u64 = 1 << 1;
}

/// A range of contiguous pages in the same `PAGEMAP_SCAN` categories (`struct page_region`).
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PageRegion {
    pub start: u64,
    pub end: u64,
    pub categories: u64,
}

/// The argument of the `PAGEMAP_SCAN` ioctl (`struct pm_scan_arg`).
#[repr(C)]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PagemapScan {
    pub size: u64,
    pub flags: u64,
    pub start: u64,
    pub end: u64,
    pub walk_end: u64,
    pub vec: u64,
    pub vec_len: u64,
    pub max_pages: u64,
    pub category_inverted: u64,
    pub category_mask: u64,
    pub category_anyof_mask: u64,
    pub return_mask: u64,
}

impl PageRegion {
    /// Encodes the page range as a C `struct page_region`.
    pub fn encode(self) -> [u8; 24] {
        words([self.start, self.end, self.categories])
    }
}

impl PagemapScan {
    /// Decodes a `struct pm_scan_arg` that was read from another process's memory.
    pub fn decode(bytes: &[u8; 96]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        let word = |at: usize| u64::from_ne_bytes(words[at]);
        Self {
            size: word(0),
            flags: word(1),
            start: word(2),
            end: word(3),
            walk_end: word(4),
            vec: word(5),
            vec_len: word(6),
            max_pages: word(7),
            category_inverted: word(8),
            category_mask: word(9),
            category_anyof_mask: word(10),
            return_mask: word(11),
        }
    }

    /// Encodes the `PAGEMAP_SCAN` argument as a C `struct pm_scan_arg`.
    pub fn encode(self) -> [u8; 96] {
        words([
            self.size,
            self.flags,
            self.start,
            self.end,
            self.walk_end,
            self.vec,
            self.vec_len,
            self.max_pages,
            self.category_inverted,
            self.category_mask,
            self.category_anyof_mask,
            self.return_mask,
        ])
    }

    /// Runs the `PAGEMAP_SCAN` ioctl on the address range `span`. Returns the number of page regions that
    /// were found, and the address at which the scan stopped. It stops early when `regions` is full.
    pub fn run(
        mut self,
        pagemap: BorrowedFd<'_>,
        span: Span,
        regions: &mut [PageRegion],
    ) -> io::Result<(usize, u64)> {
        self.size = size_of::<Self>() as u64;
        (self.start, self.end, self.walk_end) = (span.start, span.end, span.start);
        self.vec = regions.as_mut_ptr().expose_provenance() as u64;
        self.vec_len = regions.len() as u64;
        // SAFETY: `self` is the argument this request takes, and `vec` points to `vec_len` regions; both outlive the call.
        let found = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut self) };
        let found = usize::try_from(found).map_err(|_| io::Error::last_os_error())?;
        Ok((found, self.walk_end))
    }
}

/// Calls `probe` with the address of a page in this process that was read but never written, and so maps the
/// zero page.
pub fn with_zero_page<T>(probe: impl FnOnce(u64) -> T) -> io::Result<T> {
    let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS;
    // SAFETY: without MAP_FIXED, the kernel picks an unused address.
    let page = unsafe { libc::mmap(ptr::null_mut(), PAGE, libc::PROT_READ, kind, -1, 0) };
    if page == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the page was mapped readable above.
    black_box(unsafe { page.cast::<u8>().read_volatile() });
    let result = probe(page.expose_provenance() as u64);
    // SAFETY: the page was mapped above, and nothing refers to it any more.
    let _always_succeeds = unsafe { libc::munmap(page, PAGE) };
    Ok(result)
}

fn words<const WORDS: usize, const BYTES: usize>(words: [u64; WORDS]) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    for (into, word) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(words) {
        *into = word.to_ne_bytes();
    }
    bytes
}
