//! Keeps account of pages that the store lacks, because they are still at the source. Decisions only.
//!
//! An absent page has its room in the store, like any other page. If its process moves it or forks meanwhile,
//! [`super::space`] takes care of that. This module knows the page by its room, and by its address at the source:
//!
//! ```text
//! absent ─► asked for (ahead, or because somebody waits) ─► arrived: no longer here
//!    '────────────── the line broke ─────────────'
//! ```

use std::collections::BTreeMap;

use crate::pages::{Extent, Extents, TakenProcess};
use checkpoint_process::ranges::{Ranges, Span};

use super::supply::Want;

/// How many bytes are asked for ahead of what has arrived. A thread that needs a page waits at most for these to arrive
/// before its own.
const AHEAD_BYTES: u64 = 512 << 10;

/// How many bytes are asked for at once.
const WANT_BYTES: u64 = 128 << 10;

/// The absent pages of all processes.
#[derive(Debug, Default)]
pub(super) struct Absent {
    processes: BTreeMap<u32, Lists>,
    /// The rooms of the pages that were asked for.
    asked: Ranges,
    /// Those of them that a thread waits for.
    urgent: Ranges,
    left_bytes: u64,
}

/// The absent pages of one process, in two orders.
#[derive(Debug, Default)]
struct Lists {
    /// The pages by their room. An extent's offset is the address at the source.
    rooms: Extents,
    /// The pages by their address at the source. An extent's offset is the room.
    addresses: Extents,
}

impl Absent {
    /// The pages that a store lacks.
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

    /// Whether no page is absent any more.
    pub(super) fn is_empty(&self) -> bool {
        self.left_bytes == 0
    }

    /// The parts of `extent` that the store has.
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

    /// What to ask for when a thread waits for `extent`. Pages that were asked for in this way before are left out.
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

    /// What to ask for next when no thread waits. None while enough is on its way.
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

    /// Notes that nothing arrives any more of what was asked for.
    pub(super) fn forget_asked(&mut self) {
        (self.asked, self.urgent) = (Ranges::new(), Ranges::new());
    }

    /// Notes that pages of a process have arrived. Returns those that were absent, with their rooms.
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

    /// Process 1 has 100 pages at 1000, in rooms 0..50 and 60..110; those from 1020 to 1080 are missing.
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
        // Wherever its process has moved it.
        assert_eq!(absent.present(extent(7, 50, 60)), [extent(37, 20, 90)]);
    }

    #[test]
    fn all_is_asked_for_once_and_little_at_a_time() {
        let mut absent = absent();
        let mut fetched = Ranges::new();
        while let Some(want) = absent.next() {
            assert!(want.process == 1 && !want.urgent && want.pages.bytes() <= WANT_BYTES);
            assert!(fetched.intersect(&Ranges::from_iter([want.pages])).is_empty(), "asked twice: {want:?}");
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
        assert_eq!(absent.arrived(1, span(1030, 4)), [], "what comes twice is not new");
        assert_eq!(absent.arrived(2, span(1030, 4)), []);
    }
}
