//! Sets of memory pages, represented as sorted address ranges.
//!
//! The whole crate uses these sets to describe process memory: mappings, and present, dirty or
//! discarded pages. The ranges of a set are sorted, disjoint and non-adjacent, so equal sets have
//! equal representations.

use serde::{Deserialize, Serialize};

/// The size of a page in bytes.
pub const PAGE_BYTES: u64 = PAGE as u64;

/// The size of a page, for buffers and iteration.
pub const PAGE: usize = 4096;

/// A half-open address range `start..end`, aligned to [`PAGE_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Span {
    pub start: u64,
    /// The first address after the range.
    pub end: u64,
}

/// A set of memory pages, stored as sorted address ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ranges(Vec<Span>);

impl Span {
    /// Creates the smallest page-aligned range that contains `start..end`.
    #[must_use]
    pub fn new(start: u64, end: u64) -> Self {
        Self { start: start / PAGE_BYTES * PAGE_BYTES, end: end.div_ceil(PAGE_BYTES) * PAGE_BYTES }
    }

    /// Creates the range of the one page that starts at `start`.
    #[must_use]
    pub fn page(start: u64) -> Self {
        Self { start, end: start + PAGE_BYTES }
    }

    /// The length in bytes.
    #[must_use]
    pub fn bytes(self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    /// Whether the range is empty.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.start >= self.end
    }

    /// Returns the intersection of two ranges, which may be empty.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self { start: self.start.max(other.start), end: self.end.min(other.end) }
    }
}

impl Ranges {
    /// Creates an empty set.
    #[must_use]
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// The ranges, in ascending order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Span> + '_ {
        self.0.iter().copied()
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of pages.
    #[must_use]
    pub fn pages(&self) -> u64 {
        self.bytes() / PAGE_BYTES
    }

    /// The number of bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.iter().map(Span::bytes).sum()
    }

    /// Whether the set contains the page at `address`.
    #[must_use]
    pub fn contains(&self, address: u64) -> bool {
        self.0.get(self.first_ending_after(address)).is_some_and(|span| span.start <= address)
    }

    /// Adds the pages of a range. Inserting in ascending order is fastest.
    pub fn insert(&mut self, span: Span) {
        if span.is_empty() {
            return;
        }

        if self.0.last().is_none_or(|last| last.end < span.start) {
            self.0.push(span);
            return;
        }

        // Merge the new range with all overlapping or adjacent ranges.
        let from = self.0.partition_point(|have| have.end < span.start);
        let to = from + self.0[from..].partition_point(|have| have.start <= span.end);
        let touched = &self.0[from..to];
        let start = touched.first().map_or(span.start, |first| first.start.min(span.start));
        let end = touched.last().map_or(span.end, |last| last.end.max(span.end));
        self.0.splice(from..to, [Span { start, end }]);
    }

    /// Removes the pages of a range.
    pub fn remove(&mut self, span: Span) {
        if span.is_empty() {
            return;
        }

        let from = self.first_ending_after(span.start);
        let to = from + self.0[from..].partition_point(|have| have.start < span.end);
        let touched = &self.0[from..to];
        let before = touched.first().map(|first| Span { end: span.start, ..*first });
        let after = touched.last().map(|last| Span { start: span.end, ..*last });
        let rest: Vec<Span> =
            [before, after].into_iter().flatten().filter(|rest| !rest.is_empty()).collect();
        self.0.splice(from..to, rest);
    }

    /// Removes and returns the lowest pages, up to `bytes` of them, unless that is none.
    pub fn split_off_first(&mut self, bytes: u64) -> Option<Self> {
        let mut first = Self::new();
        let mut free = bytes / PAGE_BYTES * PAGE_BYTES;
        for span in self.iter() {
            if free == 0 {
                break;
            }
            let taken = span.bytes().min(free);
            first.append(Span { end: span.start + taken, ..span });
            free -= taken;
        }

        self.remove(Span { start: 0, end: first.0.last()?.end });
        Some(first)
    }

    /// Returns the pages that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut left = self.iter().peekable();
        let mut right = other.iter().peekable();
        let mut merged = Self(Vec::with_capacity(self.0.len() + other.0.len()));
        while let Some(span) = match (left.peek(), right.peek()) {
            (Some(a), Some(b)) if a <= b => left.next(),
            (Some(_), None) => left.next(),
            (_, Some(_)) => right.next(),
            (None, None) => None,
        } {
            merged.append(span);
        }

        merged
    }

    /// Returns the pages that are in both sets.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        let mut left = self.iter().peekable();
        let mut right = other.iter().peekable();
        let mut common = Self::new();
        while let (Some(a), Some(b)) = (left.peek().copied(), right.peek().copied()) {
            common.append(a.intersect(b));
            if a.end <= b.end {
                left.next()
            } else {
                right.next()
            };
        }

        common
    }

    /// Returns the pages that are in `self` but not in `other`.
    #[must_use]
    pub fn subtract(&self, other: &Self) -> Self {
        let mut rest = Self::new();
        let mut holes = other.iter().peekable();
        for mut span in self.iter() {
            while let Some(hole) = holes.peek().copied().filter(|hole| hole.start < span.end) {
                rest.append(Span { end: hole.start.min(span.end), ..span });
                span.start = span.start.max(hole.end);
                if hole.end > span.end {
                    break;
                }
                holes.next();
            }
            rest.append(span);
        }

        rest
    }

    /// The pages within `span`, in ascending order.
    pub fn within(&self, span: Span) -> impl Iterator<Item = Span> + '_ {
        let from = self.first_ending_after(span.start);
        self.0[from..]
            .iter()
            .take_while(move |have| have.start < span.end)
            .map(move |have| have.intersect(span))
    }

    /// Appends a range, which must not start before the last one.
    fn append(&mut self, span: Span) {
        match self.0.last_mut() {
            _ if span.is_empty() => {}
            Some(last) if span.start <= last.end => last.end = last.end.max(span.end),
            _ => self.0.push(span),
        }
    }

    fn first_ending_after(&self, address: u64) -> usize {
        self.0.partition_point(|have| have.end <= address)
    }
}

impl FromIterator<Span> for Ranges {
    fn from_iter<I: IntoIterator<Item = Span>>(spans: I) -> Self {
        let mut ranges = Self::new();
        for span in spans {
            ranges.insert(span);
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn span((start, pages): (u64, u64)) -> Span {
        Span { start: start * PAGE_BYTES, end: (start + pages) * PAGE_BYTES }
    }

    fn spans() -> impl Strategy<Value = Vec<(u64, u64)>> {
        vec((0_u64..60, 0_u64..8), 0..20)
    }

    fn set(spans: &[(u64, u64)]) -> BTreeSet<u64> {
        spans.iter().flat_map(|(start, pages)| *start..start + pages).collect()
    }

    fn ranges(spans: &[(u64, u64)]) -> Ranges {
        spans.iter().copied().map(span).collect()
    }

    /// Converts to a set of page numbers, asserting that the ranges are in canonical form.
    fn model(ranges: &Ranges) -> BTreeSet<u64> {
        assert!(ranges.iter().all(|span| !span.is_empty()));
        assert!(ranges.0.windows(2).all(|pair| pair[0].end < pair[1].start), "{ranges:?}");
        let pages: BTreeSet<u64> =
            ranges.iter().flat_map(|span| span.start / PAGE_BYTES..span.end / PAGE_BYTES).collect();
        assert_eq!(pages.len() as u64, ranges.pages());
        pages
    }

    proptest! {
        #[test]
        fn behaves_as_a_set_of_pages(
            left in spans(),
            right in spans(),
            one in (0_u64..60, 0_u64..20),
        ) {
            let (a, b) = (ranges(&left), ranges(&right));
            let (x, y) = (set(&left), set(&right));
            prop_assert_eq!(model(&a), x.clone());
            prop_assert_eq!(model(&a.union(&b)), &x | &y);
            prop_assert_eq!(model(&a.intersect(&b)), &x & &y);
            prop_assert_eq!(model(&a.subtract(&b)), &x - &y);
            let mut less = a.clone();
            less.remove(span(one));
            prop_assert_eq!(model(&less), &x - &set(&[one]));
            let within: Ranges = a.within(span(one)).collect();
            prop_assert_eq!(model(&within), &x & &set(&[one]));
            for page in 0..70 {
                prop_assert_eq!(a.contains(page * PAGE_BYTES), x.contains(&page));
            }
        }
    }

    #[test]
    fn span_is_page_aligned() {
        assert_eq!(Span::new(4097, 8193), Span { start: 4096, end: 12288 });
        assert!(Span::new(8192, 8192).is_empty());
    }
}
