//! Keeps account of one address space: which pages are missing where, and how that changes when the process changes its
//! memory. Decisions only.
//!
//! The kernel reports changes in the order in which threads *announce* them, and a thread announces a change after it has
//! released the address space. A move is announced twice: as a move, and, when that has been read, as the unmapping of the
//! old addresses. Suppose that one thread gives up addresses, and the memory of another thread is moved there at once. Then
//! the move may be reported before the unmapping. This module notices that the move's target is still taken, and lets the
//! move wait:
//!
//! ```text
//! moved B to A, A is taken ─► waiting ─► A unmapped ─► settled at A
//! ```
//!
//! Until the missing report has been read, the kernel lets nobody fill any page of this address space.

use super::missing::Missing;
use crate::pages::{Extent, Extents};
use checkpoint_process::ranges::{Ranges, Span};

/// How many bytes around a fault are filled at once, as far as they are missing and lie together in the store.
pub(super) const WINDOW_BYTES: u64 = 64 << 10;

/// A change that a process makes to its memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// The contents of these pages are gone. They are zeros now.
    Removed(Span),
    /// These addresses aren't mapped any more.
    Unmapped(Span),
    /// Memory has moved. The unmapping of its old addresses is still to be reported, unless the program has asked to keep
    /// them.
    Moved { from: Span, to: u64 },
}

/// What to do for a thread that waits for a page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    /// Fill these pages from the store.
    Copy(Extent),
    /// Fill the page with zeros. It was never stored, or its content is gone.
    Zero,
    /// Wait. The kernel has still to report what belongs there.
    Later,
}

/// The missing pages of one address space.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Space {
    missing: Missing,
    /// The addresses whose faults come to us, as far as the kernel has reported changes.
    ours: Ranges,
    /// Those of them from which memory has moved away.
    left: Ranges,
    waiting: Vec<Arrival>,
}

/// Memory that has moved to addresses that are still taken.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Arrival {
    at: Span,
    missing: Extents,
}

impl Space {
    /// An address space in which `missing` is to be filled. The kernel tells the faults of the ranges `ours`.
    pub(super) fn new(missing: Extents, ours: Ranges) -> Self {
        Self { missing: Missing::new(&missing), ours, ..Self::default() }
    }

    /// Whether no page is missing any more.
    pub(super) fn is_full(&self) -> bool {
        self.missing.is_empty() && self.waiting.is_empty()
    }

    /// How many bytes are missing, apart from memory that is being moved.
    pub(super) fn missing_bytes(&self) -> u64 {
        self.missing.within(Span { start: 0, end: u64::MAX }).map(|extent| extent.span.bytes()).sum()
    }

    /// What a thread gets that touches `address`.
    pub(super) fn answer(&self, address: u64) -> Answer {
        if self.waiting.iter().any(|arrival| holds(arrival.at, address)) {
            return Answer::Later;
        }
        let start = address / WINDOW_BYTES * WINDOW_BYTES;
        let window = Span { start, end: start + WINDOW_BYTES };
        self.missing
            .within(window)
            .find(|extent| holds(extent.span, address))
            .map_or(Answer::Zero, Answer::Copy)
    }

    /// The next missing pages to fill when no thread waits: at most `bytes`, at or behind the address `from`.
    pub(super) fn next(&self, from: u64, bytes: u64) -> Option<Extent> {
        let first = self.missing.within(Span { start: from, end: u64::MAX }).next()?;
        let start = first.span.start;
        Some(first.within(Span { start, end: start.saturating_add(bytes) }))
    }

    /// The missing pages in `span`.
    pub(super) fn missing_in(&self, span: Span) -> Vec<Extent> {
        self.missing.within(span).collect()
    }

    /// Notes that these pages are there now, or can't be there any more.
    pub(super) fn done(&mut self, span: Span) {
        self.missing.remove(span);
    }

    /// Notes a change.
    pub(super) fn apply(&mut self, change: Change) {
        match change {
            Change::Removed(span) => {
                self.missing.remove(span);
                self.waiting.iter_mut().for_each(|arrival| drop(arrival.missing.remove(span)));
            }
            Change::Unmapped(span) => {
                self.missing.remove(span);
                self.ours.remove(span);
                self.left.remove(span);
            }
            Change::Moved { from, to } => {
                let shift = |span: Span| Span {
                    start: span.start - from.start + to,
                    end: span.end - from.start + to,
                };
                let moved = self.take(from).into_iter();
                let missing = moved.map(|extent| Extent { span: shift(extent.span), ..extent }).collect();
                self.waiting.push(Arrival { at: shift(from), missing });
            }
        }
        self.settle();
    }

    /// Takes the missing pages out of `from`, whose memory moves away. If other memory has moved away from there before,
    /// the pages that have come since then go now.
    fn take(&mut self, from: Span) -> Vec<Extent> {
        if self.left.within(from).next().is_some() {
            return self.waiting.iter_mut().flat_map(|arrival| arrival.missing.remove(from)).collect();
        }
        self.left.insert(from);
        self.missing.remove(from)
    }

    /// Settles the memory whose target has become free.
    fn settle(&mut self) {
        for arrival in std::mem::take(&mut self.waiting) {
            if self.ours.within(arrival.at).any(|taken| !taken.is_empty()) {
                self.waiting.push(arrival);
                continue;
            }
            self.ours.insert(arrival.at);
            arrival.missing.iter().for_each(|extent| self.missing.insert(extent));
        }
    }
}

fn holds(span: Span, address: u64) -> bool {
    span.start <= address && address < span.end
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use checkpoint_process::ranges::PAGE_BYTES;

    fn span(start: u64, pages: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    fn extent(start: u64, pages: u64, offset: u64) -> Extent {
        Extent { span: span(start, pages), offset: offset * PAGE_BYTES }
    }

    /// 64 pages at 0, stored from 100 on.
    fn space() -> Space {
        Space::new([extent(0, 64, 100)].into_iter().collect(), [span(0, 64)].into_iter().collect())
    }

    fn moved(from: u64, pages: u64, to: u64) -> Change {
        Change::Moved { from: span(from, pages), to: to * PAGE_BYTES }
    }

    #[track_caller]
    fn check(changes: &[Change], page: u64, expected: Answer) {
        let mut space = space();
        changes.iter().for_each(|change| space.apply(*change));
        assert_eq!(space.answer(page * PAGE_BYTES), expected, "{changes:?}");
    }

    #[test]
    fn a_fault_is_answered_with_what_is_missing_around_it() {
        check(&[], 0, Answer::Copy(extent(0, 16, 100)));
        check(&[], 20, Answer::Copy(extent(16, 16, 116)));
        check(&[], 64, Answer::Zero);
        check(&[Change::Removed(span(18, 1))], 17, Answer::Copy(extent(16, 2, 116)));
        check(&[Change::Removed(span(18, 1))], 18, Answer::Zero);
        check(&[Change::Unmapped(span(0, 20))], 20, Answer::Copy(extent(20, 12, 120)));
        check(&[moved(0, 8, 200)], 201, Answer::Copy(extent(200, 8, 100)));
        check(&[moved(0, 8, 200)], 1, Answer::Zero);
    }

    #[test]
    fn a_move_that_is_reported_early_waits_for_its_place() {
        // One thread unmaps 32..40, another's 0..8 is moved there; reported the other way round.
        let unmapped = Change::Unmapped(span(32, 8));
        check(&[moved(0, 8, 32)], 33, Answer::Later);
        check(&[moved(0, 8, 32), unmapped], 33, Answer::Copy(extent(32, 8, 100)));
        // One thread moves 32..40 away instead: of its two reports the second comes late, or both do.
        for moves in [[moved(32, 8, 300), moved(0, 8, 32)], [moved(0, 8, 32), moved(32, 8, 300)]] {
            check(&moves, 33, Answer::Later);
            check(&[moves[0], moves[1], unmapped], 33, Answer::Copy(extent(32, 8, 100)));
            check(&[moves[0], moves[1], unmapped], 301, Answer::Copy(extent(300, 4, 132)));
        }
        // What has come goes on, and is gone, before what was there has been reported as unmapped.
        let onward = [moved(32, 8, 300), moved(0, 8, 32), moved(32, 8, 400)];
        check(&onward, 401, Answer::Copy(extent(400, 8, 100)));
        check(&onward, 301, Answer::Copy(extent(300, 4, 132)));
        check(&[onward.as_slice(), &[unmapped, unmapped]].concat(), 33, Answer::Zero);
        check(&[moved(0, 8, 32), Change::Removed(span(33, 1)), unmapped], 33, Answer::Zero);
    }

    #[test]
    fn addresses_that_are_kept_are_zeros() {
        check(&[moved(0, 8, 200)], 1, Answer::Zero);
        check(&[moved(0, 8, 200), moved(0, 8, 300)], 201, Answer::Copy(extent(200, 8, 100)));
        check(&[moved(0, 8, 200), moved(0, 8, 300)], 301, Answer::Zero);
    }

    #[test]
    fn what_is_done_is_not_done_again() {
        let mut space = space();
        let mut filled = 0;
        while let Some(next) = space.next(0, 10 * PAGE_BYTES) {
            filled += next.span.bytes() / PAGE_BYTES;
            space.done(next.span);
        }
        assert!(space.is_full() && filled == 64);
    }

    /// What is where, page by page: the store's page for what is missing, nothing for zeros.
    type Model = BTreeMap<u64, Option<u64>>;

    fn perform(model: &mut Model, change: Change) {
        let pages = |span: Span| span.start / PAGE_BYTES..span.end / PAGE_BYTES;
        match change {
            Change::Removed(span) => model.range_mut(pages(span)).for_each(|(_, page)| *page = None),
            Change::Unmapped(span) => model.retain(|page, _| !pages(span).contains(page)),
            Change::Moved { from, to } => {
                let taken: Vec<(u64, Option<u64>)> = model.extract_if(pages(from), |_, _| true).collect();
                model.extend(
                    taken
                        .into_iter()
                        .map(|(page, content)| (page + to / PAGE_BYTES - from.start / PAGE_BYTES, content)),
                );
            }
        }
    }

    /// A whole number of steps, each of which a single thread could make; moves go where nothing is.
    fn changes() -> impl Strategy<Value = Vec<(u8, u64, u64)>> {
        vec((0_u8..4, 0_u64..64, 1_u64..16), 0..30)
    }

    proptest! {
        #[test]
        fn follows_what_a_process_does(steps in changes()) {
            let mut space = space();
            let mut model: Model = (0..64).map(|page| (page, Some(page + 100))).collect();
            for (number, (kind, start, pages)) in (1_u64..).zip(steps) {
                let part = span(start, pages);
                let change = match kind {
                    0 => Change::Removed(part),
                    1 => Change::Unmapped(part),
                    2 => Change::Moved { from: part, to: number * 1000 * PAGE_BYTES },
                    _ => {
                        space.done(part);
                        model.range_mut(start..start + pages).for_each(|(_, page)| *page = None);
                        continue;
                    }
                };
                space.apply(change);
                perform(&mut model, change);
                if let Change::Moved { from, .. } = change {
                    space.apply(Change::Unmapped(from));
                }
                for (page, content) in &model {
                    let found = match space.answer(page * PAGE_BYTES) {
                        Answer::Copy(extent) => Some(extent.within(span(*page, 1)).offset / PAGE_BYTES),
                        Answer::Zero => None,
                        Answer::Later => panic!("nothing waits"),
                    };
                    prop_assert_eq!(found, *content, "page {}", page);
                }
                let missing = model.values().flatten().count() as u64;
                prop_assert_eq!(space.missing.within(Span { start: 0, end: u64::MAX }).collect::<Extents>().pages(), missing);
            }
        }
    }
}
