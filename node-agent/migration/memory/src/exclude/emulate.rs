//! Computes the pagemap results that CRIU sees, with excluded pages hidden. Pure: kernel queries
//! are passed in as closures.

use std::io;

use dray_process::ranges::{PAGE_BYTES, Ranges, Span};
use dray_process::sys::pagemap::{PageRegion, PagemapScan, category};

/// Size of one page's entry in `/proc/PID/pagemap`.
const ENTRY_BYTES: u64 = 8;

/// Returns whether this is the `PAGEMAP_SCAN` with which CRIU finds the pages to dump. CRIU also
/// scans for guard pages, and to probe for kernel support.
pub(super) fn is_dump_scan(scan: &PagemapScan) -> bool {
    let asked = category::PRESENT | category::SWAPPED;
    scan.flags == 0 && scan.max_pages == 0 && scan.category_anyof_mask == asked && scan.vec_len > 0
}

/// Runs a pagemap scan of `span`, skipping the ranges that are excluded from CRIU's dump. Returns
/// at most `capacity` page regions and the address at which the scan stopped.
/// `scan` is the kernel's scan: it fills the given regions, and returns how many and where it
/// stopped.
pub(super) fn scan_excluding(
    span: Span,
    capacity: usize,
    excluded: &Ranges,
    mut scan: impl FnMut(Span, &mut [PageRegion]) -> io::Result<(usize, u64)>,
) -> io::Result<(Vec<PageRegion>, u64)> {
    let mut regions = Vec::new();
    for included in Ranges::from_iter([span]).subtract(excluded).iter() {
        let mut at = included.start;
        while at < included.end {
            let filled = regions.len();
            if filled == capacity {
                return Ok((regions, at));
            }

            let rest = Span { start: at, end: included.end };
            // Allocate at most one region per page. CRIU's buffer is larger than needed, and
            // zeroing that much would take longer than the scan.
            let pages = usize::try_from(rest.bytes() / PAGE_BYTES).unwrap_or(usize::MAX);
            regions.resize(filled + pages.min(capacity - filled), PageRegion::default());

            let (added, stopped_at) = scan(rest, &mut regions[filled..])?;
            regions.truncate(filled + added);
            if stopped_at <= at {
                return Err(io::Error::other("PAGEMAP_SCAN made no progress"));
            }

            at = stopped_at;
        }
    }

    Ok((regions, span.end))
}

/// Reads `bytes` bytes of the pagemap starting at `offset`, with the entries of excluded pages
/// zeroed.
pub(super) fn read_excluding(
    offset: u64,
    bytes: usize,
    excluded: &Ranges,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<Vec<u8>> {
    let mut entries = vec![0; bytes];
    let address = |offset: u64| offset / ENTRY_BYTES * PAGE_BYTES;
    let span = Span { start: address(offset), end: address(offset + bytes as u64) };
    for gap in Ranges::from_iter([span]).subtract(excluded).iter() {
        let within = |address: u64| {
            usize::try_from(address / PAGE_BYTES * ENTRY_BYTES - offset).map_err(io::Error::other)
        };
        let from = within(gap.start)?;
        let to = within(gap.end)?;
        read(offset + from as u64, &mut entries[from..to])?;
    }

    Ok(entries)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn span(start: u64, end: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: end * PAGE_BYTES }
    }

    /// A fake `PAGEMAP_SCAN` that reports every even page as present, in a region of its own.
    fn kernel(span: Span, regions: &mut [PageRegion]) -> io::Result<(usize, u64)> {
        let pages = span.start / PAGE_BYTES..span.end / PAGE_BYTES;
        let all: Vec<PageRegion> = pages
            .filter(|page| page % 2 == 0)
            .map(|page| PageRegion {
                start: page * PAGE_BYTES,
                end: (page + 1) * PAGE_BYTES,
                categories: 8,
            })
            .collect();
        let found = all.len().min(regions.len());
        regions[..found].copy_from_slice(&all[..found]);

        Ok((found, all.get(found).map_or(span.end, |next| next.start)))
    }

    proptest! {
        #[test]
        fn resumed_scans_report_only_non_excluded_pages(
            withheld in proptest::collection::vec((0_u64..90, 1_u64..9), 0..9),
            room in 1_usize..20,
        ) {
            let withheld: Ranges =
                withheld.iter().map(|(start, pages)| span(*start, start + pages)).collect();
            let asked = span(3, 77);
            let (mut seen, mut at) = (Ranges::new(), asked.start);
            while at < asked.end {
                let (regions, end) =
                    scan_excluding(Span { start: at, ..asked }, room, &withheld, kernel).unwrap();
                prop_assert!(end > at && regions.len() <= room);
                prop_assert!(regions.iter().all(|region| region.start >= at && region.end <= end));
                regions
                    .iter()
                    .for_each(|region| seen.insert(Span { start: region.start, end: region.end }));
                at = end;
            }
            let even = (3..77).filter(|page| page % 2 == 0).map(|page| span(page, page + 1));
            prop_assert_eq!(seen, even.collect::<Ranges>().subtract(&withheld));
        }
    }

    #[test]
    fn excluded_pagemap_entries_are_zero() {
        let excluded = Ranges::from_iter([span(2, 4), span(7, 100)]);
        let ones = |_: u64, entries: &mut [u8]| {
            entries.fill(1);
            Ok(())
        };
        let entries = read_excluding(ENTRY_BYTES, 8 * 8, &excluded, ones).unwrap();
        let present: Vec<usize> =
            (0..8).filter(|page| entries[page * 8] == 1).map(|page| page + 1).collect();
        assert_eq!(present, [1, 4, 5, 6]);
    }
}
