//! Sets of pages, as sorted ranges of addresses.
//!
//! All parts of this crate describe a process's memory by these sets: what is carried, present, written or dropped. The
//! ranges of a set ascend, don't overlap and don't touch. So equal sets are equal values.

use serde::{Deserialize, Serialize};

/// The size of a page in bytes.
pub const PAGE_BYTES: u64 = 4096;

/// Addresses from `start` up to but not including `end`, both multiples of [`PAGE_BYTES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Span {
    /// The first address.
    pub start: u64,
    /// The end, which is not part of the range.
    pub end: u64,
}

/// A set of pages.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Ranges(Vec<Span>);

impl Span {
    /// The pages that `start..end` touches.
    #[must_use]
    pub fn new(start: u64, end: u64) -> Self {
        Self { start: start / PAGE_BYTES * PAGE_BYTES, end: end.div_ceil(PAGE_BYTES) * PAGE_BYTES }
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

    /// The part that both ranges have. It may be empty.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self { start: self.start.max(other.start), end: self.end.min(other.end) }
    }
}

impl Ranges {
    /// A set without pages.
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

    /// Whether the set has the page at `address`.
    #[must_use]
    pub fn contains(&self, address: u64) -> bool {
        self.0.get(self.first_ending_after(address)).is_some_and(|span| span.start <= address)
    }

    /// Adds the pages of a range. This is fastest in ascending order.
    pub fn insert(&mut self, span: Span) {
        if span.is_empty() {
            return;
        }
        if self.0.last().is_none_or(|last| last.end < span.start) {
            self.0.push(span);
            return;
        }
        // The new range is joined with all ranges that it overlaps or touches.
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
        let rest: Vec<Span> = [before, after].into_iter().flatten().filter(|rest| !rest.is_empty()).collect();
        self.0.splice(from..to, rest);
    }

    /// The pages that at least one of both sets has.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let (mut left, mut right) = (self.iter().peekable(), other.iter().peekable());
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

    /// The pages that both sets have.
    #[must_use]
    pub fn intersect(&self, other: &Self) -> Self {
        let (mut left, mut right) = (self.iter().peekable(), other.iter().peekable());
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

    /// The pages that `other` hasn't.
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

    /// Adds a range that starts no earlier than the last one.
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
        spans.into_iter().for_each(|span| ranges.insert(span));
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

    /// The pages, after checking that the value is in its one form.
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
        fn behaves_as_a_set_of_pages(left in spans(), right in spans(), one in (0_u64..60, 0_u64..20)) {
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
    fn a_span_is_whole_pages() {
        assert_eq!(Span::new(4097, 8193), Span { start: 4096, end: 12288 });
        assert!(Span::new(8192, 8192).is_empty());
    }
}
