//! Finds the pages that are present in a process, regardless of content. Guard pages are excluded,
//! because they can't be written.

use std::fs::File;
use std::io;

use dray_process::ranges::{Ranges, Span};
use dray_process::sys::pagemap::{
    GUARD_ENTRY, PRESENT_OR_SWAPPED_ENTRY, PageRegion, PagemapScan, category, for_each_entry,
    supported_guard_category,
};

/// Number of regions fetched per `PAGEMAP_SCAN` call. More would save calls, but the buffer is on
/// the stack.
const REGIONS_PER_SCAN: usize = 256;

/// An open `/proc/PID/pagemap`, for finding present pages.
pub(super) struct Presence {
    pagemap: File,
}

impl Presence {
    pub(super) fn open(pid: i32) -> io::Result<Self> {
        Ok(Self { pagemap: File::open(format!("/proc/{pid}/pagemap"))? })
    }

    /// Adds the present pages of `span` to `found`.
    pub(super) fn find(&self, span: Span, found: &mut Ranges) -> io::Result<()> {
        match self.scan(span, found) {
            // `PAGEMAP_SCAN` requires Linux 6.7.
            Err(cause) if cause.raw_os_error() == Some(libc::ENOTTY) => self.read(span, found),
            done => done,
        }
    }

    fn scan(&self, span: Span, found: &mut Ranges) -> io::Result<()> {
        let there = category::PRESENT | category::SWAPPED;
        let unwanted = supported_guard_category();
        let scan = PagemapScan {
            category_inverted: unwanted,
            category_mask: unwanted,
            category_anyof_mask: there,
            return_mask: there,
            ..PagemapScan::default()
        };
        let mut regions = [PageRegion::default(); REGIONS_PER_SCAN];
        scan.for_each(&self.pagemap, span, &mut regions, |region| found.insert(region.span()))
    }

    fn read(&self, span: Span, found: &mut Ranges) -> io::Result<()> {
        for_each_entry(&self.pagemap, span, |start, entry| {
            if entry & PRESENT_OR_SWAPPED_ENTRY != 0 && entry & GUARD_ENTRY == 0 {
                found.insert(Span::page(start));
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scan_and_read_agree() {
        let own = i32::try_from(std::process::id()).unwrap();
        let presence = Presence::open(own).unwrap();
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        let (start, end) = maps.lines().find(|line| line.contains(" r-xp ")).unwrap().split_at(12);
        let start = u64::from_str_radix(start, 16).unwrap();
        let end = u64::from_str_radix(end[1..].split(' ').next().unwrap(), 16).unwrap();
        let mut scanned = Ranges::new();

        let mut read = Ranges::new();
        // Code pages that have been executed stay present.
        let span = Span { start, end };
        presence.read(span, &mut read).unwrap();
        presence.find(span, &mut scanned).unwrap();
        presence.read(span, &mut read).unwrap();

        assert!(!read.is_empty() && scanned.subtract(&read).is_empty(), "{scanned:?} {read:?}");
    }
}
