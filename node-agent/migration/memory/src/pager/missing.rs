//! A copy-on-write set of the pages that are missing from an address space.
//!
//! Each forked process needs its own set, which may have millions of extents. The set is therefore
//! split into chunks that parent and child share until one of them modifies a chunk.

use std::ops::Range;
use std::rc::Rc;

use dray_process::ranges::Span;

use crate::pages::{Extent, Extents};

/// Initial number of page ranges per copy-on-write chunk of [`MissingPages`]. A chunk is split when
/// it exceeds twice this size. Tests use tiny chunks to exercise the chunk boundaries. Larger
/// chunks make a change copy more, and smaller ones a fork.
const CHUNK_EXTENTS: usize = if cfg!(test) { 1 } else { 128 };

/// The pages of a restored address space that haven't been filled yet, in ascending order. They are
/// held in non-empty chunks that forked processes share copy-on-write.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct MissingPages(Vec<Rc<Extents>>);

impl MissingPages {
    pub(super) fn new(all: &Extents) -> Self {
        let mut rest = all.iter();
        let pieces = std::iter::repeat_with(|| {
            Rc::new(rest.by_ref().take(CHUNK_EXTENTS).collect::<Extents>())
        });
        Self(pieces.take_while(|piece| !piece.is_empty()).collect())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The pages in the address range `span` that haven't been filled yet, in ascending order.
    pub(super) fn within(&self, span: Span) -> impl Iterator<Item = Extent> + '_ {
        self.0[self.touching(span)].iter().flat_map(move |piece| piece.within(span))
    }

    /// Adds a range of missing pages, which must not overlap any existing one.
    pub(super) fn insert(&mut self, extent: Extent) {
        if self.0.is_empty() {
            self.0.push(Rc::default());
        }
        let at = self.touching(extent.span).start;
        Rc::make_mut(&mut self.0[at]).insert(extent);
        self.rebalance(at);
    }

    /// Removes the pages of `span`, and returns those that were missing, in no particular order.
    pub(super) fn remove(&mut self, span: Span) -> Vec<Extent> {
        let mut removed = Vec::new();
        for at in self.touching(span).rev() {
            if self.0[at].within(span).next().is_some() {
                removed.extend(Rc::make_mut(&mut self.0[at]).remove(span));
                self.rebalance(at);
            }
        }
        removed
    }

    /// Returns the indices of the chunks of missing pages that may overlap the address range
    /// `span`.
    fn touching(&self, span: Span) -> Range<usize> {
        let begun_before = |address| {
            self.0.partition_point(|piece| {
                piece.iter().next().is_some_and(|first| first.span.start < address)
            })
        };
        begun_before(span.start).saturating_sub(1)..begun_before(span.end.max(span.start))
    }

    /// Removes the chunk of missing pages at index `at` if it is empty, or splits it if it is too
    /// large.
    fn rebalance(&mut self, at: usize) {
        if !(1..=2 * CHUNK_EXTENTS).contains(&self.0[at].len()) {
            let parts = Self::new(&self.0[at]).0;
            self.0.splice(at..=at, parts);
        }
    }
}
