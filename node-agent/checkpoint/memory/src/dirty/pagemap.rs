//! Finds out from `/proc/PID/pagemap` which pages are there, and which were written.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::sync::OnceLock;

use super::entries;
use super::frames::{Frames, Lookup};
use checkpoint_process::ranges::{PAGE_BYTES, Ranges, Span};
use checkpoint_process::sys::pagemap::{Region, Scan, category, flag, is_known, known_guard};

/// How many regions are fetched at a time.
const ROOM: usize = 4096;

/// The page map of one process. When the process becomes another program, this still shows the memory that it had.
pub(super) struct Pagemap {
    file: File,
    regions: Vec<Region>,
}

/// Mappings, and the pages in them.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) mappings: Ranges,
    pub(super) present: Ranges,
    pub(super) written: Ranges,
}

impl Pagemap {
    pub(super) fn open(pid: i32) -> io::Result<Self> {
        let file = File::open(format!("/proc/{pid}/pagemap"))?;
        Ok(Self { file, regions: vec![Region::default(); ROOM] })
    }

    /// Adds the pages of `span` as written ones, and returns them.
    pub(super) fn look(&mut self, span: Span, found: &mut Found) -> io::Result<Ranges> {
        let present = self.present(span)?;
        found.add(&present, &present);
        Ok(present)
    }

    /// The pages of `span` that are the process's own.
    fn present(&mut self, span: Span) -> io::Result<Ranges> {
        let mut present = Ranges::new();
        if can_scan() {
            let keep = |region: &Region| present.insert(Span { start: region.start, end: region.end });
            self.scan(present_pages(), span, keep)?;
        } else {
            entries::read(&self.file, span, |start, entry| {
                if entry.is_there() {
                    present.insert(Span { start, end: start + PAGE_BYTES });
                }
            })?;
        }
        Ok(present)
    }

    /// Adds the pages that the process has written to in a private mapping of a file. Nothing tells whether they have changed
    /// since: if the kernel were to mark writes there, it would leave marks in place of dropped pages, which look like pages in
    /// swap.
    pub(super) fn look_at_file(&mut self, span: Span, found: &mut Found) -> io::Result<()> {
        let present = self.present(span)?;
        if !present.is_empty() {
            found.mappings.insert(span);
            found.add(&present, &Ranges::new());
        }
        Ok(())
    }

    /// Adds the pages of `span` and their frames. A page counts as written if it is soft-dirty or in another frame than
    /// before. The spans of one lookup must ascend.
    pub(super) fn look_soft_dirty(
        &self,
        span: Span,
        before: &mut Lookup<'_>,
        frames: &mut Frames,
        found: &mut Found,
    ) -> io::Result<()> {
        entries::read(&self.file, span, |start, entry| {
            if !entry.is_there() {
                return;
            }
            let page = Span { start, end: start + PAGE_BYTES };
            found.present.insert(page);
            if entry.is_soft_dirty() || !before.was_in(start, entry.frame()) {
                found.written.insert(page);
            }
            frames.push(start, entry.frame());
        })
    }

    /// Adds the pages of `span`, and protects those that were written. For each page, both happen in one step. Returns
    /// whether the whole span is registered. If it isn't, nothing is added, though some pages may have been protected.
    pub(super) fn take(&mut self, span: Span, found: &mut Found) -> io::Result<bool> {
        let scan = Scan {
            flags: flag::PROTECT | flag::ALL_REGISTERED,
            return_mask: category::WRITTEN,
            ..present_pages()
        };
        let (mut present, mut written) = (Ranges::new(), Ranges::new());
        let done = self.scan(scan, span, |region| {
            let pages = Span { start: region.start, end: region.end };
            present.insert(pages);
            if region.categories & category::WRITTEN != 0 {
                written.insert(pages);
            }
        });
        match done {
            Ok(()) => found.add(&present, &written),
            Err(cause) if cause.raw_os_error() == Some(libc::EPERM) => return Ok(false),
            Err(cause) => return Err(cause),
        }
        Ok(true)
    }

    fn scan(&mut self, scan: Scan, span: Span, mut each: impl FnMut(&Region)) -> io::Result<()> {
        let mut rest = span;
        while !rest.is_empty() {
            let (found, end) = scan.run(self.file.as_fd(), rest, &mut self.regions)?;
            self.regions[..found].iter().for_each(&mut each);
            if end <= rest.start {
                return Err(io::Error::other("the scan did not advance"));
            }
            rest.start = end;
        }
        Ok(())
    }
}

impl Found {
    fn add(&mut self, present: &Ranges, written: &Ranges) {
        present.iter().for_each(|span| self.present.insert(span));
        written.iter().for_each(|span| self.written.insert(span));
    }
}

/// Whether process `pid` has guard pages in `span`. Always false on a kernel that doesn't tell them.
pub(super) fn has_guards(pid: i32, span: Span) -> io::Result<bool> {
    let guard = known_guard();
    if guard == 0 {
        return Ok(false);
    }
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    let scan = Scan { category_mask: guard, return_mask: guard, max_pages: 1, ..Scan::default() };
    let (found, _) = scan.run(pagemap.as_fd(), span, &mut [Region::default()])?;
    Ok(found > 0)
}

/// Finds the pages that are the process's own and have content: neither a file's, nor the page of zeros, nor guard pages.
fn present_pages() -> Scan {
    let unwanted = category::FILE | category::ZERO | known_guard();
    Scan {
        category_inverted: unwanted,
        category_mask: unwanted,
        category_anyof_mask: category::PRESENT | category::SWAPPED,
        return_mask: category::PRESENT,
        ..Scan::default()
    }
}

fn can_scan() -> bool {
    static CAN: OnceLock<bool> = OnceLock::new();
    *CAN.get_or_init(|| is_known(category::PRESENT))
}
