//! Tracks the memory pages that the target node's page store lacks during a post-copy migration,
//! because they are still on the source node. Does no I/O.
//!
//! Every absent page already has a slot (a reserved file offset) in the page store. This module
//! identifies a page by that slot and by its address on the source node; [`super::space`] handles
//! any later `mremap` or `fork`.
//!
//! ```text
//! absent ─► requested (prefetch or page fault) ─► arrived: no longer tracked
//!    '────────── connection lost ─────────────'
//! ```

use std::collections::BTreeMap;

use dray_process::ranges::{Ranges, Span};

use super::supply::PageRequest;
use crate::pages::{Extent, Extents, ProcessPages};

/// Maximum bytes of memory pages being prefetched from the source node at a time. This bounds the
/// data that a faulting thread's page can queue behind. That is about 4 ms at 1 Gbit/s.
const PREFETCH_BYTES_MAX: u64 = 512 << 10;

/// Maximum bytes of memory pages in one prefetch request to the migration's source node. A quarter
/// of [`PREFETCH_BYTES_MAX`], so that several requests overlap their round trips.
const REQUEST_BYTES_MAX: u64 = 128 << 10;

/// The memory pages of all processes that a post-copy migration must still fetch from the source
/// node.
#[derive(Debug, Default)]
pub(super) struct AbsentPages {
    processes: BTreeMap<u32, ProcessIndex>,
    /// Offsets in the page store file of the pages that have been requested from the source node.
    requested: Ranges,
    /// Offsets in the page store file of the requested pages that a thread is blocked on.
    urgent: Ranges,
    left_bytes: u64,
}

/// The pages of one process that are still on the source node, indexed both by page store offset
/// and by address.
#[derive(Debug, Default)]
struct ProcessIndex {
    /// The missing pages, indexed by their offset in the page store file. Each extent's `offset` is
    /// the page's address on the source node.
    by_slot: Extents,
    /// The missing pages, indexed by their address on the source node. Each extent's `offset` is
    /// the position in the page store file.
    by_address: Extents,
}

impl AbsentPages {
    /// Collects the pages that the page store marks as missing, because they are still on the
    /// source node.
    pub(super) fn of(processes: &BTreeMap<u32, ProcessPages>) -> Self {
        let mut absent = Self::default();
        for (process, stored) in processes.iter().filter(|(_, stored)| !stored.missing.is_empty()) {
            let lists = absent.processes.entry(*process).or_default();
            for extent in stored.missing.iter().flat_map(|span| stored.pages.within(span)) {
                lists.by_address.insert(extent);
                lists.by_slot.insert(Extent { span: slots_of(extent), offset: extent.span.start });
                absent.left_bytes += extent.span.bytes();
            }
        }
        absent
    }

    /// Whether all memory pages have arrived from the migration's source node.
    pub(super) fn is_empty(&self) -> bool {
        self.left_bytes == 0
    }

    /// Returns the parts of `extent` whose pages have already arrived in the page store.
    pub(super) fn present(&self, extent: Extent) -> Vec<Extent> {
        if self.is_empty() {
            return vec![extent];
        }

        let slots = slots_of(extent);
        let absent: Ranges = self.in_slots(slots).map(|(_, part)| part.span).collect();
        let parts = Ranges::from_iter([slots]).subtract(&absent);
        let part = |part: Span| {
            let start = extent.span.start + (part.start - slots.start);
            Extent { span: Span { start, end: start + part.bytes() }, offset: part.start }
        };
        parts.iter().map(part).collect()
    }

    /// Returns the urgent page requests to send to the source node for a page fault on `extent`,
    /// omitting pages that were already requested urgently.
    pub(super) fn request_urgent(&mut self, extent: Extent) -> Vec<PageRequest> {
        let slots = slots_of(extent);
        let new: Vec<(u32, Extent)> = self
            .in_slots(slots)
            .filter(|(_, part)| self.urgent.within(part.span).next().is_none())
            .collect();
        for (_, part) in &new {
            self.requested.insert(part.span);
            self.urgent.insert(part.span);
        }
        new.into_iter().map(|(process, part)| self.to_request(process, part, true)).collect()
    }

    /// Returns the next request to prefetch pages from the source node, or `None` if enough are
    /// outstanding or nothing is left to request.
    pub(super) fn next_prefetch(&mut self) -> Option<PageRequest> {
        if self.requested.bytes() >= PREFETCH_BYTES_MAX {
            return None;
        }

        let (process, part) = self.processes.iter().find_map(|(process, lists)| {
            let prefetch = |extent: Extent| {
                let free = Ranges::from_iter([extent.span]).subtract(&self.requested);
                free.iter().next().map(|free| extent.within(free))
            };
            Some((*process, lists.by_slot.iter().find_map(prefetch)?))
        })?;
        let part = part.within(Span { end: part.span.start + REQUEST_BYTES_MAX, ..part.span });
        self.requested.insert(part.span);

        Some(self.to_request(process, part, false))
    }

    /// Forgets all outstanding page requests, after the connection to the node agent was lost.
    pub(super) fn forget_requests(&mut self) {
        self.requested = Ranges::new();
        self.urgent = Ranges::new();
    }

    /// Records the arrival of a process's pages from the source node. Returns those that were still
    /// missing, with their offsets in the page store file.
    pub(super) fn mark_arrived(&mut self, process: u32, pages: Span) -> Vec<Extent> {
        let Some(lists) = self.processes.get_mut(&process) else { return Vec::new() };
        let arrived = lists.by_address.remove(pages);
        for extent in &arrived {
            let slots = slots_of(*extent);
            lists.by_slot.remove(slots);
            self.requested.remove(slots);
            self.urgent.remove(slots);
            self.left_bytes -= slots.bytes();
        }
        arrived
    }

    fn in_slots(&self, slots: Span) -> impl Iterator<Item = (u32, Extent)> + '_ {
        self.processes.iter().flat_map(move |(&process, lists)| {
            lists.by_slot.within(slots).map(move |part| (process, part))
        })
    }

    fn to_request(&self, process: u32, part: Extent, urgent: bool) -> PageRequest {
        let pages = Span { start: part.offset, end: part.offset + part.span.bytes() };
        PageRequest { process, pages, urgent, left_bytes: self.left_bytes }
    }
}

fn slots_of(extent: Extent) -> Span {
    Span { start: extent.offset, end: extent.offset + extent.span.bytes() }
}

#[cfg(test)]
mod tests {
    use dray_process::ranges::PAGE_BYTES;

    use super::*;

    fn span(start: u64, pages: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    fn extent(start: u64, pages: u64, slot: u64) -> Extent {
        Extent { span: span(start, pages), offset: slot * PAGE_BYTES }
    }

    /// Process 1 has 100 pages starting at page 1000, in slots 0..50 and 60..110. Pages 1020..1080
    /// are missing.
    fn absent() -> AbsentPages {
        let pages = [extent(1000, 50, 0), extent(1050, 50, 60)].into_iter().collect();
        let taken = ProcessPages {
            pages,
            missing: [span(1020, 60)].into_iter().collect(),
            ..Default::default()
        };
        AbsentPages::of(&BTreeMap::from([(1, taken)]))
    }

    #[test]
    fn present_excludes_absent_pages() {
        let absent = absent();
        assert_eq!(absent.present(extent(1000, 50, 0)), [extent(1000, 20, 0)]);
        assert_eq!(absent.present(extent(1020, 10, 20)), []);
        // The result depends on the slot, even if the process has remapped the pages.
        assert_eq!(absent.present(extent(7, 50, 60)), [extent(37, 20, 90)]);
    }

    #[test]
    fn prefetches_each_page_once_in_small_requests() {
        let mut absent = absent();
        let mut fetched = Ranges::new();
        while let Some(want) = absent.next_prefetch() {
            assert!(want.process == 1 && !want.urgent && want.pages.bytes() <= REQUEST_BYTES_MAX);
            assert!(
                fetched.intersect(&Ranges::from_iter([want.pages])).is_empty(),
                "requested twice: {want:?}"
            );
            fetched.insert(want.pages);
            absent.mark_arrived(1, want.pages);
        }

        assert_eq!(fetched, [span(1020, 60)].into_iter().collect());
        assert!(absent.is_empty());
        assert_eq!(absent.present(extent(1000, 50, 0)), [extent(1000, 50, 0)]);
    }

    #[test]
    fn urgent_requests_repeat_only_after_disconnect() {
        let mut absent = absent();
        let asked_ahead = absent.next_prefetch().unwrap();
        let wants = absent.request_urgent(extent(1016, 16, 16));
        assert_eq!(
            wants.iter().map(|want| (want.pages, want.urgent)).collect::<Vec<_>>(),
            [(span(1020, 12), true)]
        );
        assert_eq!(
            (asked_ahead.pages, absent.request_urgent(extent(1016, 16, 16)).len()),
            (span(1020, 30), 0)
        );
        absent.forget_requests();
        assert_eq!(absent.request_urgent(extent(1016, 16, 16)), wants);
        assert_eq!(absent.mark_arrived(1, span(1030, 4)), [extent(1030, 4, 30)]);
        assert_eq!(absent.mark_arrived(1, span(1030, 4)), [], "duplicate pages must be ignored");

        assert_eq!(absent.mark_arrived(2, span(1030, 4)), []);
    }
}
