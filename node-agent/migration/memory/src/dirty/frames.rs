//! Records the page frame number (PFN) of each page at the last dirty-page scan.
//!
//! A page can change while its soft-dirty bit stays clear. `mremap` moves whole page tables with
//! their bits (`CONFIG_HAVE_MOVE_PMD`), and a page that is discarded and then read maps the
//! kernel's zero page. In both cases the address has a different PFN. If the PFN is the same and
//! the bit is clear, the page is unchanged: nobody else uses the frame meanwhile, and any write
//! sets the bit.

use dray_process::ranges::{PAGE_BYTES, Span};

/// Placeholder PFN for a page that is swapped out or whose PFN is hidden. It never counts as a
/// match.
pub(super) const UNKNOWN_PFN: u32 = 0;

/// The PFNs of all present pages of a process, at four bytes per page.
#[derive(Debug, Default)]
pub(super) struct PageFrames {
    /// Runs of contiguous pages, in ascending order.
    runs: Vec<Run>,
    /// The PFNs of all runs, concatenated.
    frames: Vec<u32>,
}

/// A run of contiguous pages.
#[derive(Debug)]
struct Run {
    span: Span,
    /// Index of this page range's first page frame number in [`PageFrames::frames`].
    first: usize,
}

/// A cursor for looking up PFNs by ascending address.
#[derive(Debug)]
pub(super) struct FrameCursor<'a> {
    frames: &'a PageFrames,
    run: usize,
}

impl PageFrames {
    /// Appends a page's address and page frame number. Addresses must be pushed in ascending order.
    pub(super) fn push(&mut self, address: u64, frame: u32) {
        let end = address + PAGE_BYTES;
        match self.runs.last_mut() {
            Some(last) if last.span.end == address => last.span.end = end,
            _ => {
                self.runs.push(Run { span: Span { start: address, end }, first: self.frames.len() })
            }
        }
        self.frames.push(frame);
    }

    pub(super) fn lookup(&self) -> FrameCursor<'_> {
        FrameCursor { frames: self, run: 0 }
    }
}

impl FrameCursor<'_> {
    /// Whether the page at `address` had the page frame number `frame` at the last dirty-page scan.
    /// Addresses must not decrease between calls.
    pub(super) fn was_in(&mut self, address: u64, frame: u32) -> bool {
        let PageFrames { runs, frames } = self.frames;
        while runs.get(self.run).is_some_and(|run| run.span.end <= address) {
            self.run += 1;
        }

        let Some(run) = runs.get(self.run).filter(|run| run.span.start <= address) else {
            return false;
        };
        let page = usize::try_from((address - run.span.start) / PAGE_BYTES).unwrap_or(usize::MAX);
        frame != UNKNOWN_PFN && frames.get(run.first.saturating_add(page)) == Some(&frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_only_same_frame_at_same_address() {
        let mut frames = PageFrames::default();
        for (page, frame) in [(2, 20), (3, 30), (7, UNKNOWN_PFN), (9, 90)] {
            frames.push(page * PAGE_BYTES, frame);
        }

        let mut lookup = frames.lookup();
        let queries =
            [(1, 20), (2, 20), (3, 20), (4, 30), (7, UNKNOWN_PFN), (8, 90), (9, 90), (10, 90)];
        let same: Vec<u64> = queries
            .into_iter()
            .filter(|(page, frame)| lookup.was_in(page * PAGE_BYTES, *frame))
            .map(|(page, _)| page)
            .collect();
        assert_eq!(same, [2, 9]);
    }
}
