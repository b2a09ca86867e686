//! Finds present and dirty pages through `/proc/PID/pagemap`.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::OnceLock;

use dray_process::ranges::{Ranges, Span};
use dray_process::sys::pagemap::{
    PageRegion, PagemapScan, category, flag, supported_guard_category, supports_categories,
};

use super::entries;
use super::frames::{FrameCursor, PageFrames};

/// Number of regions fetched per `PAGEMAP_SCAN` call. For more, the kernel would allocate several
/// pages each time.
const REGIONS_PER_SCAN: usize = 128;

/// An open `/proc/PID/pagemap`. After an `exec`, it still refers to the old address space.
pub(super) struct Pagemap {
    file: File,
    regions: Vec<PageRegion>,
}

/// The mappings that a pagemap scan covered, with their present and dirty pages.
#[derive(Debug, Default)]
pub struct ScannedPages {
    pub(super) mappings: Ranges,
    pub present: Ranges,
    pub written: Ranges,
    /// Guard pages, which only the passive scan lists.
    pub guards: Ranges,
}

impl Pagemap {
    pub(super) fn open(pid: i32) -> io::Result<Self> {
        let file = File::open(format!("/proc/{pid}/pagemap"))?;
        Ok(Self { file, regions: vec![PageRegion::default(); REGIONS_PER_SCAN] })
    }

    /// Adds all present pages of `span` to `found` as dirty, and returns them.
    pub(super) fn scan_all_dirty(
        &mut self,
        span: Span,
        found: &mut ScannedPages,
    ) -> io::Result<Ranges> {
        let present = self.present(span)?;
        found.add(&present, &present);
        Ok(present)
    }

    /// Returns the pages of `span` that have private content.
    fn present(&mut self, span: Span) -> io::Result<Ranges> {
        let mut present = Ranges::new();
        if can_scan() {
            present_pages().for_each(&self.file, span, &mut self.regions, |region| {
                present.insert(region.span())
            })?;
        } else {
            entries::read(&self.file, span, |start, entry| {
                if entry.is_present() {
                    present.insert(Span::page(start));
                }
            })?;
        }

        Ok(present)
    }

    /// Adds the copy-on-write pages of private file mappings to `found`, as present but not dirty.
    /// The caller finds changes to them by comparing checksums. They aren't write-protected,
    /// because that would leave markers in place of discarded pages, and those look like swapped
    /// pages.
    pub(super) fn scan_file_mappings(
        &mut self,
        mappings: &[Span],
        found: &mut ScannedPages,
    ) -> io::Result<()> {
        let mut present = Ranges::new();
        // One scan covers all adjacent mappings, such as those of several libraries.
        for span in Ranges::from_iter(mappings.iter().copied()).iter() {
            for pages in self.present(span)?.iter() {
                present.insert(pages);
            }
        }

        // A mapping without such pages equals its file, so there is nothing in it to transfer.
        let with_private_pages =
            mappings.iter().filter(|span| present.within(**span).next().is_some());
        for span in with_private_pages {
            found.mappings.insert(*span);
        }

        let written = Ranges::new();
        found.add(&present, &written);
        Ok(())
    }

    /// Adds the present and dirty pages of the address range `span` to `found`, and their page
    /// frame numbers (PFNs) to `frames`. A page is dirty if its soft-dirty bit is set or its PFN
    /// has changed. Ranges that share a `previous_frames` cursor must be in ascending order.
    pub(super) fn scan_soft_dirty(
        &self,
        span: Span,
        previous_frames: &mut FrameCursor<'_>,
        frames: &mut PageFrames,
        found: &mut ScannedPages,
    ) -> io::Result<()> {
        entries::read(&self.file, span, |start, entry| {
            if !entry.is_present() {
                return;
            }

            let page = Span::page(start);
            found.present.insert(page);
            if entry.is_soft_dirty() || !previous_frames.was_in(start, entry.frame()) {
                found.written.insert(page);
            }

            frames.push(start, entry.frame());
        })
    }

    /// Adds the present, dirty and guard pages of `span` to `found`, without write-protecting any.
    ///
    /// `files` are the mappings that have a file. In those, discarding a write-protected page
    /// leaves a marker that looks like a clean page in swap, although the page's content has
    /// changed. So all swapped pages in `files` count as dirty.
    pub(super) fn scan_passively(
        &mut self,
        span: Span,
        files: &Ranges,
        found: &mut ScannedPages,
    ) -> io::Result<()> {
        // Skip file-backed pages and the zero page, like `present_pages`, but not guard pages. A
        // category that is both inverted and in the mask is one that a page must not have.
        let unwanted = category::FILE | category::ZERO;
        let scan = PagemapScan {
            category_inverted: unwanted,
            category_mask: unwanted,
            return_mask: category::TRACKED
                | category::WRITTEN
                | category::SWAPPED
                | supported_guard_category(),
            ..present_pages()
        };

        scan.for_each(&self.file, span, &mut self.regions, |region| {
            let has_category = |category| region.categories & category != 0;
            if has_category(category::GUARD) {
                found.guards.insert(region.span());
                return;
            }

            found.present.insert(region.span());
            // A page whose writes aren't tracked may have changed at any time.
            if has_category(category::WRITTEN) || !has_category(category::TRACKED) {
                found.written.insert(region.span());
            } else if has_category(category::SWAPPED) {
                for pages in files.within(region.span()) {
                    found.written.insert(pages);
                }
            }
        })?;

        Ok(())
    }

    /// Adds the pages of `span` to `found` and write-protects the dirty ones, atomically per page.
    /// Returns false if part of the span isn't registered with the userfaultfd; nothing is added
    /// then, though some pages may have been protected.
    pub(super) fn scan_and_protect(
        &mut self,
        span: Span,
        found: &mut ScannedPages,
    ) -> io::Result<bool> {
        let scan = PagemapScan {
            flags: flag::PROTECT | flag::ALL_REGISTERED,
            return_mask: category::WRITTEN,
            ..present_pages()
        };

        let mut present = Ranges::new();
        let mut written = Ranges::new();
        let done = scan.for_each(&self.file, span, &mut self.regions, |region| {
            present.insert(region.span());
            if region.categories & category::WRITTEN != 0 {
                written.insert(region.span());
            }
        });

        match done {
            Ok(()) => {
                found.add(&present, &written);
                Ok(true)
            }
            // With `ALL_REGISTERED`, the kernel reports an unregistered mapping as `EPERM`.
            Err(cause) if cause.raw_os_error() == Some(libc::EPERM) => Ok(false),
            Err(cause) => Err(cause),
        }
    }
}

impl ScannedPages {
    /// Makes the result look as if the scan hadn't covered `mappings`.
    pub(super) fn omit(&mut self, mappings: &Ranges) {
        for span in mappings.iter() {
            self.mappings.remove(span);
            self.present.remove(span);
            self.written.remove(span);
        }
    }

    fn add(&mut self, present: &Ranges, written: &Ranges) {
        for span in present.iter() {
            self.present.insert(span);
        }
        for span in written.iter() {
            self.written.insert(span);
        }
    }
}

/// Whether process `pid` has guard pages in `span`. Always false on kernels that don't report guard
/// pages.
pub(super) fn has_guard_pages(pid: i32, span: Span) -> io::Result<bool> {
    let guard = supported_guard_category();
    if guard == 0 {
        return Ok(false);
    }

    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    let scan = PagemapScan {
        category_mask: guard,
        return_mask: guard,
        max_pages: 1,
        ..PagemapScan::default()
    };
    let (found, _) = scan.run(pagemap.as_fd(), span, &mut [PageRegion::default()])?;
    Ok(found > 0)
}

/// Builds a `PAGEMAP_SCAN` query for pages with private content, which excludes file-backed pages,
/// the zero page and guard pages.
fn present_pages() -> PagemapScan {
    let unwanted = category::FILE | category::ZERO | supported_guard_category();
    PagemapScan {
        category_inverted: unwanted,
        category_mask: unwanted,
        category_anyof_mask: category::PRESENT | category::SWAPPED,
        return_mask: category::PRESENT,
        ..PagemapScan::default()
    }
}

fn can_scan() -> bool {
    static CAN: OnceLock<bool> = OnceLock::new();
    *CAN.get_or_init(|| supports_categories(category::PRESENT))
}
