//! Remembers in which frame of memory each page was at the last scan.
//!
//! A page may have changed although its soft-dirty bit is clear. `mremap` moves whole page tables with their bits
//! (`CONFIG_HAVE_MOVE_PMD`). And if a page was dropped and is read again, the process sees the kernel's page of zeros,
//! which nobody has written. In both cases another frame is at that address. If the frame is still the same and the bit is
//! clear, the page hasn't changed: nobody else uses the frame meanwhile, and whoever writes to it sets the bit.

use checkpoint_process::ranges::{PAGE_BYTES, Span};

/// The frame of a page that is in swap, or whose frame the kernel doesn't tell. It never counts as the same frame.
pub(super) const UNKNOWN: u32 = 0;

/// The frames of all present pages, four bytes each.
#[derive(Debug, Default)]
pub(super) struct Frames {
    /// Runs of neighbouring pages, in ascending order.
    runs: Vec<Run>,
    /// The frames of all runs, one run behind the other.
    frames: Vec<u32>,
}

/// Neighbouring pages without a gap.
#[derive(Debug)]
struct Run {
    span: Span,
    /// The index of the run's first frame.
    first: usize,
}

/// Looks up frames of pages whose addresses ascend.
#[derive(Debug)]
pub(super) struct Lookup<'a> {
    frames: &'a Frames,
    run: usize,
}

impl Frames {
    /// Adds a page. Its address must be above all others.
    pub(super) fn push(&mut self, address: u64, frame: u32) {
        let end = address + PAGE_BYTES;
        match self.runs.last_mut() {
            Some(last) if last.span.end == address => last.span.end = end,
            _ => self.runs.push(Run { span: Span { start: address, end }, first: self.frames.len() }),
        }
        self.frames.push(frame);
    }

    pub(super) fn lookup(&self) -> Lookup<'_> {
        Lookup { frames: self, run: 0 }
    }
}

impl Lookup<'_> {
    /// Whether the page was in this frame at the last scan. The address must not be below one that was looked up before.
    pub(super) fn was_in(&mut self, address: u64, frame: u32) -> bool {
        let Frames { runs, frames } = self.frames;
        while runs.get(self.run).is_some_and(|run| run.span.end <= address) {
            self.run += 1;
        }
        let Some(run) = runs.get(self.run).filter(|run| run.span.start <= address) else { return false };
        let page = usize::try_from((address - run.span.start) / PAGE_BYTES).unwrap_or(usize::MAX);
        frame != UNKNOWN && frames.get(run.first.saturating_add(page)) == Some(&frame)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_frame_at_the_same_address_is_the_same() {
        let mut frames = Frames::default();
        for (page, frame) in [(2, 20), (3, 30), (7, UNKNOWN), (9, 90)] {
            frames.push(page * PAGE_BYTES, frame);
        }
        let mut lookup = frames.lookup();
        let asked = [(1, 20), (2, 20), (3, 20), (4, 30), (7, UNKNOWN), (8, 90), (9, 90), (10, 90)];
        let same: Vec<u64> = asked
            .into_iter()
            .filter(|(page, frame)| lookup.was_in(page * PAGE_BYTES, *frame))
            .map(|(page, _)| page)
            .collect();
        assert_eq!(same, [2, 9]);
    }
}
