//! Scans `/proc/PID/pagemap` with the `PAGEMAP_SCAN` ioctl
//! (Documentation/admin-guide/mm/pagemap.rst; Linux 6.7).

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::mem::transmute;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;
use std::ptr;
use std::sync::OnceLock;

use crate::ranges::{PAGE, PAGE_BYTES, Span};

/// The request `_IOWR('f', 16, struct pm_scan_arg)`.
pub const PAGEMAP_SCAN: libc::c_ulong = 0xc060_6610;

/// Page categories of `PAGEMAP_SCAN` (`PAGE_IS_*`).
pub mod category {
    /// The page is in a mapping that is registered for write protection.
    pub const TRACKED: u64 = 1 << 0;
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
    /// The page is a guard page, which must not be touched (`MADV_GUARD_INSTALL`; Linux 6.15). It
    /// has no content, and the kernel also counts it as swapped.
    pub const GUARD: u64 = 1 << 8;
}

/// The bit of an entry of `/proc/PID/pagemap` that marks a guard page ([`category::GUARD`]).
/// Earlier kernels never set it.
pub const GUARD_ENTRY: u64 = 1 << 58;

/// The bits of an entry of `/proc/PID/pagemap` for a page that is in memory or in swap.
pub const PRESENT_OR_SWAPPED_ENTRY: u64 = 1 << 63 | 1 << 62;

/// Calls `each` with the address and the raw pagemap entry of each page of `span`, in ascending
/// order.
///
/// # Errors
/// Fails with `UnexpectedEof` if the process has exited, or `span` reaches beyond its address
/// space.
pub fn for_each_entry(
    pagemap: &File,
    span: Span,
    mut each: impl FnMut(u64, u64),
) -> io::Result<()> {
    // A buffer of 64 KiB, which covers 32 MiB of address space.
    const ENTRIES_PER_READ: usize = 8192;

    let mut entries = Vec::new();
    for start in (span.start..span.end).step_by(ENTRIES_PER_READ * PAGE) {
        let pages = usize::try_from((span.end - start) / PAGE_BYTES).unwrap_or(usize::MAX);
        entries.resize(pages.min(ENTRIES_PER_READ), [0; 8]);
        pagemap.read_exact_at(entries.as_flattened_mut(), start / PAGE_BYTES * 8)?;
        for (entry, address) in entries.iter().zip((start..).step_by(PAGE)) {
            each(address, u64::from_ne_bytes(*entry));
        }
    }

    Ok(())
}

/// Returns [`category::GUARD`] if the kernel supports it, and 0 otherwise. Scanning for an
/// unsupported category fails.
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
    /// Makes `PAGEMAP_SCAN` fail with `EPERM` if a mapping isn't registered for asynchronous
    /// userfaultfd write protection.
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
        // SAFETY: the struct consists of three `u64`s, without padding.
        unsafe { transmute(self) }
    }

    pub fn span(&self) -> Span {
        Span { start: self.start, end: self.end }
    }
}

impl PagemapScan {
    /// Decodes a `struct pm_scan_arg` that was read from another process's memory.
    pub fn decode(bytes: &[u8; 96]) -> Self {
        // SAFETY: the struct consists of twelve `u64`s, for which any bytes are valid.
        unsafe { transmute(*bytes) }
    }

    /// Encodes the `PAGEMAP_SCAN` argument as a C `struct pm_scan_arg`.
    pub fn encode(self) -> [u8; 96] {
        // SAFETY: the struct consists of twelve `u64`s, without padding.
        unsafe { transmute(self) }
    }

    /// Scans all of `span`, using `regions` as a buffer, and calls `each` for every page region
    /// found.
    ///
    /// # Errors
    /// Fails if `run` fails or the scan makes no progress. Earlier regions have then been passed to
    /// `each`.
    pub fn for_each(
        self,
        pagemap: &File,
        span: Span,
        regions: &mut [PageRegion],
        mut each: impl FnMut(&PageRegion),
    ) -> io::Result<()> {
        let mut rest = span;
        while !rest.is_empty() {
            let (found, end) = self.run(pagemap.as_fd(), rest, regions)?;
            for region in &regions[..found] {
                each(region);
            }
            if end <= rest.start {
                return Err(io::Error::other("PAGEMAP_SCAN made no progress"));
            }
            rest.start = end;
        }
        Ok(())
    }

    /// Runs the `PAGEMAP_SCAN` ioctl on the address range `span`. Returns the number of page
    /// regions that were found, and the address at which the scan stopped. It stops early when
    /// `regions` is full.
    ///
    /// # Errors
    /// Fails with `ENOTTY` before Linux 6.7, with `EINVAL` for an unknown category or flag, and
    /// with `EPERM` as described at `flag::ALL_REGISTERED`.
    pub fn run(
        mut self,
        pagemap: BorrowedFd<'_>,
        span: Span,
        regions: &mut [PageRegion],
    ) -> io::Result<(usize, u64)> {
        self.size = size_of::<Self>() as u64;
        self.start = span.start;
        self.end = span.end;
        self.walk_end = span.start;
        self.vec = regions.as_mut_ptr().expose_provenance() as u64;
        self.vec_len = regions.len() as u64;

        // SAFETY: `self` is the argument this request takes, and `vec` points to `vec_len` regions;
        // both outlive the call.
        let found = unsafe { libc::ioctl(pagemap.as_raw_fd(), PAGEMAP_SCAN, &raw mut self) };
        let found = usize::try_from(found).map_err(|_| io::Error::last_os_error())?;
        Ok((found, self.walk_end))
    }
}

/// Calls `probe` with the address of a page in this process that was read but never written, and so
/// maps the zero page.
///
/// # Errors
/// Fails without calling `probe` if the page can't be mapped (`ENOMEM`).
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
