//! Tracks which pages are missing from one address space, as the process unmaps, discards and
//! remaps memory. Does no I/O.
//!
//! The kernel delivers userfaultfd events in the order in which threads *queue* them, and a thread
//! queues its event only after releasing the address space lock. An `mremap` produces two events: a
//! remap and, once that is read, an unmap of the old range. If one thread unmaps a range and
//! another immediately remaps memory to it, the remap event may arrive before the unmap event. This
//! module detects that the destination is still occupied, and defers the remap:
//!
//! ```text
//! B remapped to A, A occupied ─► deferred ─► A unmapped ─► applied at A
//! ```
//!
//! Until the outstanding event is read, the kernel rejects all attempts to fill pages in this
//! address space.

use dray_process::ranges::{Ranges, Span};

use super::missing::MissingPages;
use crate::pages::{Extent, Extents};

/// Size of the aligned address window that is filled around a page fault, as far as its pages are
/// missing and contiguous in the page store. The same as the kernel's default `fault_around_bytes`.
pub(super) const FAULT_WINDOW_BYTES: u64 = 64 << 10;

/// A change that a process makes to its address space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MappingChange {
    /// The pages were discarded, and now read as zeros.
    Discarded(Span),
    /// The range was unmapped.
    Unmapped(Span),
    /// The range was moved by `mremap`. An unmap event for the old range follows, unless the
    /// process used `MREMAP_DONTUNMAP`.
    Moved { from: Span, to: u64 },
}

/// How to handle a page fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultAction {
    /// Copy these pages from the page store into the faulting process.
    Copy(Extent),
    /// Fill the faulting page with zeros, because the migration didn't transfer it or the process
    /// has discarded it.
    Zero,
    /// Retry the page fault later, because a userfaultfd event for this address is still
    /// outstanding.
    Later,
}

/// The pages of one restored address space that haven't been filled yet, and its ranges that are
/// registered with the userfaultfd.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct AddressSpace {
    missing: MissingPages,
    /// The ranges registered with the userfaultfd, according to the events read so far.
    registered: Ranges,
    /// Address ranges that are registered with the userfaultfd, but whose memory was moved
    /// elsewhere by `mremap`.
    vacated_by_remap: Ranges,
    deferred: Vec<DeferredRemap>,
}

/// An `mremap` event whose handling is deferred, because the unmap event that frees its destination
/// hasn't been read yet.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DeferredRemap {
    at: Span,
    missing: Extents,
}

impl AddressSpace {
    /// Creates the tracking state of an address space, from the pages still to fill and the ranges
    /// registered with the userfaultfd.
    pub(super) fn new(missing: Extents, registered: Ranges) -> Self {
        Self { missing: MissingPages::new(&missing), registered, ..Self::default() }
    }

    /// Whether all pages have been copied into the restored address space.
    pub(super) fn is_filled(&self) -> bool {
        self.missing.is_empty() && self.deferred.is_empty()
    }

    /// Returns the bytes of memory that haven't been filled yet, excluding those in deferred
    /// `mremap` events.
    pub(super) fn missing_bytes(&self) -> u64 {
        self.missing
            .within(Span { start: 0, end: u64::MAX })
            .map(|extent| extent.span.bytes())
            .sum()
    }

    /// Decides how to handle a page fault at `address`.
    pub(super) fn fault_action(&self, address: u64) -> FaultAction {
        if self.deferred.iter().any(|remap| holds(remap.at, address)) {
            return FaultAction::Later;
        }

        let start = address / FAULT_WINDOW_BYTES * FAULT_WINDOW_BYTES;
        let window = Span { start, end: start + FAULT_WINDOW_BYTES };
        self.missing
            .within(window)
            .find(|extent| holds(extent.span, address))
            .map_or(FaultAction::Zero, FaultAction::Copy)
    }

    /// Returns the next missing pages to fill in the background: at most `bytes`, at or after the
    /// address `from`.
    pub(super) fn next(&self, from: u64, bytes: u64) -> Option<Extent> {
        let first = self.missing.within(Span { start: from, end: u64::MAX }).next()?;
        let start = first.span.start;
        Some(first.within(Span { start, end: start.saturating_add(bytes) }))
    }

    /// The pages in the address range `span` that haven't been copied into the restored process
    /// yet.
    pub(super) fn missing_in(&self, span: Span) -> Vec<Extent> {
        self.missing.within(span).collect()
    }

    /// Records that the pages in `span` have been copied into the restored process, or no longer
    /// can be.
    pub(super) fn mark_done(&mut self, span: Span) {
        self.missing.remove(span);
    }

    /// Applies a userfaultfd event to the set of missing pages.
    pub(super) fn apply(&mut self, change: MappingChange) {
        match change {
            MappingChange::Discarded(span) => {
                self.missing.remove(span);
                // Discarded pages must read as zeros, so a deferred remap must not bring them back.
                for remap in self.deferred.iter_mut() {
                    remap.missing.remove(span);
                }
            }
            MappingChange::Unmapped(span) => {
                // Deferred remaps keep their pages. This may be the late event that frees their
                // destination, and it then refers to the memory that was there before them.
                self.missing.remove(span);
                self.registered.remove(span);
                self.vacated_by_remap.remove(span);
            }
            MappingChange::Moved { from, to } => {
                let at_destination = |span: Span| Span {
                    start: span.start - from.start + to,
                    end: span.end - from.start + to,
                };
                let moved = self.take_missing(from).into_iter();
                let missing = moved
                    .map(|extent| Extent { span: at_destination(extent.span), ..extent })
                    .collect();
                // Every remap is queued. It is applied below if its destination is already free.
                self.deferred.push(DeferredRemap { at: at_destination(from), missing });
            }
        }

        self.apply_deferred();
    }

    /// Removes and returns the unfilled pages in the old address range of an `mremap`. If an
    /// earlier `mremap` already vacated that range, takes the pages of the deferred `mremap` events
    /// that move into it instead.
    fn take_missing(&mut self, from: Span) -> Vec<Extent> {
        if self.vacated_by_remap.within(from).next().is_some() {
            return self.deferred.iter_mut().flat_map(|remap| remap.missing.remove(from)).collect();
        }
        self.vacated_by_remap.insert(from);
        self.missing.remove(from)
    }

    /// Applies the deferred `mremap` events whose destination range has since been unmapped.
    fn apply_deferred(&mut self) {
        for remap in std::mem::take(&mut self.deferred) {
            if self.registered.within(remap.at).any(|taken| !taken.is_empty()) {
                self.deferred.push(remap);
                continue;
            }

            self.registered.insert(remap.at);
            for extent in remap.missing.iter() {
                self.missing.insert(extent);
            }
        }
    }
}

fn holds(span: Span, address: u64) -> bool {
    span.start <= address && address < span.end
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use dray_process::ranges::PAGE_BYTES;
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn span(start: u64, pages: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    fn extent(start: u64, pages: u64, offset: u64) -> Extent {
        Extent { span: span(start, pages), offset: offset * PAGE_BYTES }
    }

    /// An address space with 64 missing pages at address 0, stored from slot 100 on.
    fn space() -> AddressSpace {
        AddressSpace::new(
            [extent(0, 64, 100)].into_iter().collect(),
            [span(0, 64)].into_iter().collect(),
        )
    }

    fn moved(from: u64, pages: u64, to: u64) -> MappingChange {
        MappingChange::Moved { from: span(from, pages), to: to * PAGE_BYTES }
    }

    #[track_caller]
    fn check(changes: &[MappingChange], page: u64, expected: FaultAction) {
        let mut space = space();
        for change in changes.iter() {
            space.apply(*change);
        }
        assert_eq!(space.fault_action(page * PAGE_BYTES), expected, "{changes:?}");
    }

    #[test]
    fn fault_fills_surrounding_window() {
        check(&[], 0, FaultAction::Copy(extent(0, 16, 100)));
        check(&[], 20, FaultAction::Copy(extent(16, 16, 116)));
        check(&[], 64, FaultAction::Zero);
        check(&[MappingChange::Discarded(span(18, 1))], 17, FaultAction::Copy(extent(16, 2, 116)));
        check(&[MappingChange::Discarded(span(18, 1))], 18, FaultAction::Zero);
        check(&[MappingChange::Unmapped(span(0, 20))], 20, FaultAction::Copy(extent(20, 12, 120)));
        check(&[moved(0, 8, 200)], 201, FaultAction::Copy(extent(200, 8, 100)));
        check(&[moved(0, 8, 200)], 1, FaultAction::Zero);
    }

    #[test]
    fn early_remap_waits_for_unmap() {
        // One thread unmaps 32..40 and another remaps 0..8 there, but the events arrive in reverse
        // order.
        let unmapped = MappingChange::Unmapped(span(32, 8));
        check(&[moved(0, 8, 32)], 33, FaultAction::Later);
        check(&[moved(0, 8, 32), unmapped], 33, FaultAction::Copy(extent(32, 8, 100)));

        // One thread remaps 32..40 elsewhere instead. Its second event arrives late, or both do.
        for moves in [[moved(32, 8, 300), moved(0, 8, 32)], [moved(0, 8, 32), moved(32, 8, 300)]] {
            check(&moves, 33, FaultAction::Later);
            check(&[moves[0], moves[1], unmapped], 33, FaultAction::Copy(extent(32, 8, 100)));
            check(&[moves[0], moves[1], unmapped], 301, FaultAction::Copy(extent(300, 4, 132)));
        }

        // The incoming memory is remapped again, or discarded, before the unmap event for the old
        // memory arrives.
        let onward = [moved(32, 8, 300), moved(0, 8, 32), moved(32, 8, 400)];
        check(&onward, 401, FaultAction::Copy(extent(400, 8, 100)));
        check(&onward, 301, FaultAction::Copy(extent(300, 4, 132)));
        check(&[onward.as_slice(), &[unmapped, unmapped]].concat(), 33, FaultAction::Zero);

        check(
            &[moved(0, 8, 32), MappingChange::Discarded(span(33, 1)), unmapped],
            33,
            FaultAction::Zero,
        );
    }

    #[test]
    fn vacated_range_reads_as_zeros() {
        check(&[moved(0, 8, 200)], 1, FaultAction::Zero);
        check(&[moved(0, 8, 200), moved(0, 8, 300)], 201, FaultAction::Copy(extent(200, 8, 100)));
        check(&[moved(0, 8, 200), moved(0, 8, 300)], 301, FaultAction::Zero);
    }

    #[test]
    fn fills_each_page_once() {
        let mut space = space();
        let mut filled = 0;
        while let Some(next) = space.next(0, 10 * PAGE_BYTES) {
            filled += next.span.bytes() / PAGE_BYTES;
            space.mark_done(next.span);
        }
        assert!(space.is_filled() && filled == 64);
    }

    /// Reference model: maps each page to its store slot if it is missing, or to `None` for zeros.
    type Model = BTreeMap<u64, Option<u64>>;

    fn perform(model: &mut Model, change: MappingChange) {
        let pages = |span: Span| span.start / PAGE_BYTES..span.end / PAGE_BYTES;
        match change {
            MappingChange::Discarded(span) => {
                model.range_mut(pages(span)).for_each(|(_, page)| *page = None)
            }
            MappingChange::Unmapped(span) => model.retain(|page, _| !pages(span).contains(page)),
            MappingChange::Moved { from, to } => {
                let taken: Vec<(u64, Option<u64>)> =
                    model.extract_if(pages(from), |_, _| true).collect();
                model.extend(taken.into_iter().map(|(page, content)| {
                    (page + to / PAGE_BYTES - from.start / PAGE_BYTES, content)
                }));
            }
        }
    }

    /// Random sequences of operations by a single thread. Remaps always go to unused addresses.
    fn changes() -> impl Strategy<Value = Vec<(u8, u64, u64)>> {
        vec((0_u8..4, 0_u64..64, 1_u64..16), 0..30)
    }

    proptest! {
        #[test]
        fn matches_reference_model(steps in changes()) {
            let mut space = space();
            let mut model: Model = (0..64).map(|page| (page, Some(page + 100))).collect();
            for (number, (kind, start, pages)) in (1_u64..).zip(steps) {
                let part = span(start, pages);
                let change = match kind {
                    0 => MappingChange::Discarded(part),
                    1 => MappingChange::Unmapped(part),
                    2 => MappingChange::Moved { from: part, to: number * 1000 * PAGE_BYTES },
                    _ => {
                        space.mark_done(part);
                        model.range_mut(start..start + pages).for_each(|(_, page)| *page = None);
                        continue;
                    }
                };
                space.apply(change);
                perform(&mut model, change);
                if let MappingChange::Moved { from, .. } = change {
                    space.apply(MappingChange::Unmapped(from));
                }
                for (page, content) in &model {
                    let found = match space.fault_action(page * PAGE_BYTES) {
                        FaultAction::Copy(extent) => {
                            Some(extent.within(span(*page, 1)).offset / PAGE_BYTES)
                        }
                        FaultAction::Zero => None,
                        FaultAction::Later => panic!("no remap should be deferred"),
                    };
                    prop_assert_eq!(found, *content, "page {}", page);
                }
                let missing = model.values().flatten().count() as u64;
                prop_assert_eq!(
                    space
                        .missing
                        .within(Span { start: 0, end: u64::MAX })
                        .collect::<Extents>()
                        .pages(),
                    missing
                );
            }
        }
    }
}
