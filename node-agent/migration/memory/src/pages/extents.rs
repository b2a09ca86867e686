//! Maps the stored pages of an address space to their offsets in the page store.

use std::collections::BTreeMap;

use dray_process::ranges::{PAGE_BYTES, Span};

/// A run of pages that is contiguous both in the address space and in the page store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// The address range in the process.
    pub span: Span,
    /// The byte offset of the first page in the page store.
    pub offset: u64,
}

/// The pages of one address space that are in the page store, as sorted, non-overlapping ranges
/// with their offsets in the store.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Extents(BTreeMap<u64, Tail>);

/// The end address and page store offset of a range of pages. Its start address is the map key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tail {
    end: u64,
    offset: u64,
}

impl Extent {
    /// Returns the part of this page range that lies within the address range `span`. The result
    /// may be empty.
    #[must_use]
    pub fn within(self, span: Span) -> Self {
        let part = self.span.intersect(span);
        Self { span: part, offset: self.offset + part.start.saturating_sub(self.span.start) }
    }

    fn of((start, tail): (&u64, &Tail)) -> Self {
        Self { span: Span { start: *start, end: tail.end }, offset: tail.offset }
    }
}

impl Extents {
    /// Whether no page is stored.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of contiguous page ranges.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The number of stored pages.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.iter().map(|extent| extent.span.bytes() / PAGE_BYTES).sum()
    }

    /// Iterates over the page ranges in ascending address order.
    pub fn iter(&self) -> impl Iterator<Item = Extent> + '_ {
        self.0.iter().map(Extent::of)
    }

    /// The pages in the address range `span` that are in the page store, in ascending order.
    pub fn within(&self, span: Span) -> impl Iterator<Item = Extent> + '_ {
        self.touching(span)
            .map(move |extent| extent.within(span))
            .filter(|part| !part.span.is_empty())
    }

    /// Adds a range of pages, merging it with contiguous neighbors. It must not overlap any
    /// existing range.
    pub fn insert(&mut self, extent: Extent) {
        let Extent { mut span, mut offset } = extent;
        if span.is_empty() {
            return;
        }

        debug_assert!(self.within(span).next().is_none(), "stored twice: {span:?}");
        // A neighbor is merged only if it is adjacent both in memory and in the page store.
        if let Some(next) = self.0.get(&span.end).copied()
            && next.offset == offset + span.bytes()
        {
            self.0.remove(&span.end);
            span.end = next.end;
        }

        // The preceding neighbor needn't be removed: the merged range has the same start address,
        // and so overwrites it.
        if let Some((start, before)) = self.0.range(..span.start).next_back()
            && before.end == span.start
            && before.offset + (span.start - start) == offset
        {
            span.start = *start;
            offset = before.offset;
        }

        self.0.insert(span.start, Tail { end: span.end, offset });
    }

    /// Removes the pages in the address range `span`, and returns them with their page store
    /// offsets.
    pub fn remove(&mut self, span: Span) -> Vec<Extent> {
        let touched: Vec<Extent> = self.touching(span).collect();
        for extent in &touched {
            self.0.remove(&extent.span.start);
            let before = Span { end: span.start, ..extent.span };
            let after = Span { start: span.end, ..extent.span };
            for rest in [before, after].into_iter().filter(|rest| !rest.is_empty()) {
                let Extent { span, offset } = extent.within(rest);
                self.0.insert(span.start, Tail { end: span.end, offset });
            }
        }

        let parts = touched.into_iter().map(|extent| extent.within(span));
        parts.filter(|part| !part.span.is_empty()).collect()
    }

    fn touching(&self, span: Span) -> impl Iterator<Item = Extent> + '_ {
        let before = self.0.range(..span.start).next_back().map(Extent::of);
        let before = before.filter(|extent| extent.span.end > span.start && !span.is_empty());
        before.into_iter().chain(self.0.range(span.start..span.end.max(span.start)).map(Extent::of))
    }
}

impl FromIterator<Extent> for Extents {
    fn from_iter<I: IntoIterator<Item = Extent>>(extents: I) -> Self {
        let mut all = Self::default();
        for extent in extents {
            all.insert(extent);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// First page, page count, and `Some` to insert (selecting the store offset) or `None` to
    /// remove.
    type Step = (u64, u64, Option<u64>);

    fn span(start: u64, pages: u64) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    /// Converts extents to a page-by-page map, asserting that contiguous extents are merged.
    fn model(extents: &Extents) -> BTreeMap<u64, u64> {
        let all: Vec<Extent> = extents.iter().collect();
        for pair in all.windows(2) {
            let joined = pair[0].span.end == pair[1].span.start
                && pair[0].offset + pair[0].span.bytes() == pair[1].offset;
            assert!(pair[0].span.end <= pair[1].span.start && !joined, "{pair:?}");
        }

        let pages = |extent: &Extent| {
            let first = extent.span.start / PAGE_BYTES;
            let at = extent.offset / PAGE_BYTES;
            (0..extent.span.bytes() / PAGE_BYTES).map(move |page| (first + page, at + page))
        };
        all.iter().flat_map(pages).collect()
    }

    proptest! {
        #[test]
        fn behaves_as_a_map_of_pages(
            steps in vec((0_u64..40, 0_u64..8, proptest::option::of(0_u64..3)), 0..40),
            look in (0_u64..40, 0_u64..12),
        ) {
            let (mut extents, mut pages) = (Extents::default(), BTreeMap::new());
            for (start, count, to) in steps as Vec<Step> {
                let removed: Extents = extents.remove(span(start, count)).into_iter().collect();
                let expected: BTreeMap<u64, u64> =
                    pages.range(start..start + count).map(|(p, o)| (*p, *o)).collect();
                prop_assert_eq!(model(&removed), expected);
                pages.retain(|page, _| !(start..start + count).contains(page));
                if let Some(to) = to {
                    // Use few distinct offsets, so that neighbors are often contiguous in the
                    // store.
                    extents.insert(Extent {
                        span: span(start, count),
                        offset: (start + to * 100) * PAGE_BYTES,
                    });
                    pages.extend((start..start + count).map(|page| (page, page + to * 100)));
                }
                prop_assert_eq!(&model(&extents), &pages);
                prop_assert_eq!(extents.pages(), pages.len() as u64);
            }
            let (start, count) = look;
            let within: Extents = extents.within(span(start, count)).collect();
            let expected: BTreeMap<u64, u64> =
                pages.range(start..start + count).map(|(p, o)| (*p, *o)).collect();
            prop_assert_eq!(model(&within), expected);
            let next = extents
                .within(Span { start: start * PAGE_BYTES, end: u64::MAX })
                .next()
                .map(|extent| extent.span.start);
            prop_assert_eq!(next, pages.range(start..).next().map(|(page, _)| page * PAGE_BYTES));
        }
    }
}
