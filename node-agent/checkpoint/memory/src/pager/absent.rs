//! Tracks the pages that the page store lacks during a post-copy migration, because they are still on the
//! source. Does no I/O.
//!
//! Every absent page already has a slot in the store. This module identifies a page by that slot and by its
//! address on the source; [`super::space`] handles any later `mremap` or `fork`.
//!
//! ```text
//! absent ─► requested (prefetch or page fault) ─► arrived: no longer tracked
//!    '────────── connection lost ─────────────'
//! ```

use std::collections::BTreeMap;

use crate::pages::{Extent, Extents, TakenProcess};
use checkpoint_process::ranges::{Ranges, Span};

use super::supply::Want;

/// Maximum bytes of outstanding prefetch requests. This bounds the data that a faulting thread's page can
/// queue behind.
const AHEAD_BYTES: u64 = 512 << 10;

/// Maximum size of one prefetch request.
const WANT_BYTES: u64 = 128 << 10;

/// The pages of all processes that must still be fetched from the source.
#[derive(Debug, Default)]
pub(super) struct Absent {
    processes: BTreeMap<u32, Lists>,
    /// Store slots of the pages that have been requested.
    asked: Ranges,
    /// Store slots of the requested pages that a thread is blocked on.
    urgent: Ranges,
    left_bytes: u64,
}

/// The absent pages of one process, indexed both ways.
#[derive(Debug, Default)]
struct Lists {
    /// Indexed by store slot. Each extent's offset is the address on the source.
    rooms: Extents,
    /// Indexed by address on the source. Each extent's offset is the store slot.
    addresses: Extents,
}

impl Absent {
    /// Collects the pages that the store marks as missing.
    pub(super) fn of(processes: &BTreeMap<u32, TakenProcess>) -> Self {
        let mut absent = Self::default();
        for (process, stored) in processes.iter().filter(|(_, stored)| !stored.missing.is_empty()) {
            let lists = absent.processes.entry(*process).or_default();
            for extent in stored.missing.iter().flat_map(|span| stored.pages.within(span)) {
                lists.addresses.insert(extent);
                lists.rooms.insert(Extent { span: room_of(extent), offset: extent.span.start });
                absent.left_bytes += extent.span.bytes();
            }
        }
        absent
    }

    /// Whether all pages have arrived.
    pub(super) fn is_empty(&self) -> bool {
        self.left_bytes == 0
    }

    /// Returns the parts of `extent` that are already in the store.
    pub(super) fn present(&self, extent: Extent) -> Vec<Extent> {
        if self.is_empty() {
            return vec![extent];
        }
        let room = room_of(extent);
        let absent: Ranges = self.rooms(room).map(|(_, part)| part.span).collect();
        let parts = Ranges::from_iter([room]).subtract(&absent);
        let part = |part: Span| {
            let start = extent.span.start + (part.start - room.start);
            Extent { span: Span { start, end: start + part.bytes() }, offset: part.start }
        };
        parts.iter().map(part).collect()
    }

    /// Returns the urgent requests to send for a page fault on `extent`, omitting pages that were already
    /// requested urgently.
    pub(super) fn want(&mut self, extent: Extent) -> Vec<Want> {
        let room = room_of(extent);
        let new: Vec<(u32, Extent)> =
            self.rooms(room).filter(|(_, part)| self.urgent.within(part.span).next().is_none()).collect();
        for (_, part) in &new {
            self.asked.insert(part.span);
            self.urgent.insert(part.span);
        }
        new.into_iter().map(|(process, part)| self.wanted(process, part, true)).collect()
    }

    /// Returns the next prefetch request, or `None` if enough are outstanding or nothing is left to request.
    pub(super) fn next(&mut self) -> Option<Want> {
        if self.asked.bytes() >= AHEAD_BYTES {
            return None;
        }
        let (process, part) = self.processes.iter().find_map(|(process, lists)| {
            let unasked = |extent: Extent| {
                let free = Ranges::from_iter([extent.span]).subtract(&self.asked);
                free.iter().next().map(|free| extent.within(free))
            };
            Some((*process, lists.rooms.iter().find_map(unasked)?))
        })?;
        let part = part.within(Span { end: part.span.start + WANT_BYTES, ..part.span });
        self.asked.insert(part.span);
        Some(self.wanted(process, part, false))
    }

    /// Forgets all outstanding requests, after the connection was lost.
    pub(super) fn forget_asked(&mut self) {
        (self.asked, self.urgent) = (Ranges::new(), Ranges::new());
    }

    /// Records the arrival of a process's pages. Returns those that were still absent, with their store
    /// slots.
    pub(super) fn arrived(&mut self, process: u32, pages: Span) -> Vec<Extent> {
        let Some(lists) = self.processes.get_mut(&process) else { return Vec::new() };
        let came = lists.addresses.remove(pages);
        for extent in &came {
            let room = room_of(*extent);
            lists.rooms.remove(room);
            self.asked.remove(room);
            self.urgent.remove(room);
            self.left_bytes -= room.bytes();
        }
        came
    }

    fn rooms(&self, room: Span) -> impl Iterator<Item = (u32, Extent)> + '_ {
        let of = move |(process, lists): (&u32, &'_ Lists)| {
            let parts: Vec<Extent> = lists.rooms.within(room).collect();
            let process = *process;
            parts.into_iter().map(move |part| (process, part))
        };
        self.processes.iter().flat_map(of)
    }

    fn wanted(&self, process: u32, part: Extent, urgent: bool) -> Want {
        let pages = Span { start: part.offset, end: part.offset + part.span.bytes() };
        Want { process, pages, urgent, left_bytes: self.left_bytes }
    }
}

fn room_of(extent: Extent) -> Span {
    Span { start: extent.offset, end: extent.offset + extent.span.bytes() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use checkpoint_process::ranges::PAGE_BYTES;

    fn span(start: u64, pages: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    fn extent(start: u64, pages: u64, room: u64) -> Extent {
        Extent { span: span(start, pages), offset: room * PAGE_BYTES }
    }

    /// Process 1 has 100 pages starting at page 1000, in slots 0..50 and 60..110. Pages 1020..1080 are
    /// missing.
    fn absent() -> Absent {
        let pages = [extent(1000, 50, 0), extent(1050, 50, 60)].into_iter().collect();
        let taken =
            TakenProcess { pages, missing: [span(1020, 60)].into_iter().collect(), ..Default::default() };
        Absent::of(&BTreeMap::from([(1, taken)]))
    }

    #[test]
    fn what_is_present_is_told_from_what_is_not() {
        let absent = absent();
        assert_eq!(absent.present(extent(1000, 50, 0)), [extent(1000, 20, 0)]);
        assert_eq!(absent.present(extent(1020, 10, 20)), []);
        // The result depends on the slot, even if the process has remapped the pages.
        assert_eq!(absent.present(extent(7, 50, 60)), [extent(37, 20, 90)]);
    }

    #[test]
    fn all_is_asked_for_once_and_little_at_a_time() {
        let mut absent = absent();
        let mut fetched = Ranges::new();
        while let Some(want) = absent.next() {
            assert!(want.process == 1 && !want.urgent && want.pages.bytes() <= WANT_BYTES);
            assert!(fetched.intersect(&Ranges::from_iter([want.pages])).is_empty(), "requested twice: {want:?}");
            fetched.insert(want.pages);
            absent.arrived(1, want.pages);
        }
        assert_eq!(fetched, [span(1020, 60)].into_iter().collect());
        assert!(absent.is_empty());
        assert_eq!(absent.present(extent(1000, 50, 0)), [extent(1000, 50, 0)]);
    }

    #[test]
    fn who_waits_asks_again_only_after_the_line_broke() {
        let mut absent = absent();
        let asked_ahead = absent.next().unwrap();
        let wants = absent.want(extent(1016, 16, 16));
        assert_eq!(
            wants.iter().map(|want| (want.pages, want.urgent)).collect::<Vec<_>>(),
            [(span(1020, 12), true)]
        );
        assert_eq!((asked_ahead.pages, absent.want(extent(1016, 16, 16)).len()), (span(1020, 30), 0));
        absent.forget_asked();
        assert_eq!(absent.want(extent(1016, 16, 16)), wants);
        assert_eq!(absent.arrived(1, span(1030, 4)), [extent(1030, 4, 30)]);
        assert_eq!(absent.arrived(1, span(1030, 4)), [], "duplicate pages must be ignored");
        assert_eq!(absent.arrived(2, span(1030, 4)), []);
    }
}
