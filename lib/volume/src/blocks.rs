//! A bitmap of the blocks of a volume's disk image. With one bit per block, a 1 TiB image takes 32
//! MiB.

use std::ops::Range;

/// The ext4 block size. The size of a volume's disk image is always a multiple of it.
pub(crate) const BLOCK_BYTES: u64 = 4096;

const WORD_BITS: u64 = 64;

/// A set of blocks of a volume's disk image. All ranges in the API are in bytes.
#[derive(Debug, Clone, Default)]
pub(crate) struct BlockSet {
    words: Vec<u64>,
}

impl BlockSet {
    /// Returns all blocks of an image.
    pub(crate) fn full(size_bytes: u64) -> Self {
        std::iter::once(0..size_bytes).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// Returns the runs of consecutive blocks, in order.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        std::iter::successors(self.next_run(0), |run| self.next_run(run.end))
    }

    /// Removes all blocks of another set.
    pub(crate) fn subtract(&mut self, other: &Self) {
        for (word, bits) in self.words.iter_mut().zip(&other.words) {
            *word &= !bits;
        }
    }

    /// Adds every block that overlaps the byte range.
    pub(crate) fn insert(&mut self, bytes: Range<u64>) {
        let blocks = blocks_of(&bytes);
        let words = to_usize(blocks.end.div_ceil(WORD_BITS));
        if !bytes.is_empty() && self.words.len() < words {
            self.words.resize(words, 0);
        }
        self.change(blocks, |word, bits| *word |= bits);
    }

    /// Removes every block that overlaps the byte range.
    pub(crate) fn remove(&mut self, bytes: Range<u64>) {
        self.change(blocks_of(&bytes), |word, bits| *word &= !bits);
    }

    /// Adds all blocks of another set.
    pub(crate) fn merge(&mut self, other: &Self) {
        if self.words.len() < other.words.len() {
            self.words.resize(other.words.len(), 0);
        }
        for (word, bits) in self.words.iter_mut().zip(&other.words) {
            *word |= bits;
        }
    }

    /// Serializes the bitmap as little-endian words, its on-disk format.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        self.words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    pub(crate) fn from_bytes(bytes: &[u8]) -> Self {
        let (words, _) = bytes.as_chunks::<8>();
        Self { words: words.iter().map(|word| u64::from_le_bytes(*word)).collect() }
    }

    /// Returns the byte range of the first run of consecutive blocks in the set at or after the
    /// offset `from`.
    pub(crate) fn next_run(&self, from: u64) -> Option<Range<u64>> {
        let start = self.find(from / BLOCK_BYTES, true)?;
        let end = self.find(start, false).unwrap_or(self.words.len() as u64 * WORD_BITS);
        Some(start * BLOCK_BYTES..end * BLOCK_BYTES)
    }

    /// Returns the first block at or after `from` whose membership in the set equals `included`.
    fn find(&self, from: u64, included: bool) -> Option<u64> {
        let first = to_usize(from / WORD_BITS);
        let flip = if included { 0 } else { u64::MAX };
        let mut wanted = u64::MAX << (from % WORD_BITS);
        for (at, word) in self.words.iter().enumerate().skip(first) {
            let found = (word ^ flip) & wanted;
            if found != 0 {
                return Some(at as u64 * WORD_BITS + u64::from(found.trailing_zeros()));
            }
            wanted = u64::MAX;
        }
        None
    }

    /// Calls `change` with each bitmap word that overlaps `blocks`, and the mask of those blocks in
    /// the word.
    fn change(&mut self, blocks: Range<u64>, change: impl Fn(&mut u64, u64)) {
        let mut at = blocks.start;
        while at < blocks.end {
            let end = blocks.end.min((at / WORD_BITS + 1) * WORD_BITS);
            let bits = (u64::MAX >> (WORD_BITS - (end - at))) << (at % WORD_BITS);
            let Some(word) = self.words.get_mut(to_usize(at / WORD_BITS)) else { return };
            change(word, bits);
            at = end;
        }
    }
}

impl FromIterator<Range<u64>> for BlockSet {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut blocks = Self::default();
        for range in ranges {
            blocks.insert(range);
        }
        blocks
    }
}

fn blocks_of(bytes: &Range<u64>) -> Range<u64> {
    bytes.start / BLOCK_BYTES..bytes.end.div_ceil(BLOCK_BYTES)
}

/// Converts an in-memory size or index to `usize`, saturating on overflow.
pub(crate) fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "these are lists of ranges")]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn runs(blocks: &BlockSet) -> Vec<Range<u64>> {
        let after = |run: &Range<u64>| blocks.next_run(run.end);
        std::iter::successors(blocks.next_run(0), after).collect()
    }

    #[test]
    fn byte_ranges_round_to_whole_blocks() {
        let mut blocks = BlockSet::default();
        for (bytes, expected) in [
            (5000..5000, vec![]),
            (4095..4097, vec![0..8192]),
            (12288..12289, vec![0..8192, 12288..16384]),
            (8192..12288, vec![0..16384]),
            (1 << 40..(1 << 40) + 1, vec![0..16384, 1 << 40..(1 << 40) + 4096]),
        ] {
            blocks.insert(bytes.clone());
            assert_eq!(runs(&blocks), expected, "after {bytes:?}");
        }
    }

    proptest! {
        #[test]
        fn matches_btreeset_model(
            changes in prop::collection::vec((any::<bool>(), 0..300_u64, 0..200_u64), 0..20),
        ) {
            let (mut blocks, mut model) = (BlockSet::default(), BTreeSet::new());
            for (adds, start, length) in changes {
                let bytes = start * BLOCK_BYTES..(start + length) * BLOCK_BYTES;
                if adds {
                    blocks.insert(bytes);
                    model.extend(start..start + length);
                } else {
                    blocks.remove(bytes);
                    model.retain(|block| !(start..start + length).contains(block));
                }
            }
            let mut merged = BlockSet::default();
            merged.merge(&BlockSet::from_bytes(&blocks.to_bytes()));
            let found: Vec<u64> = runs(&merged)
                .into_iter()
                .flat_map(|run| run.start / BLOCK_BYTES..run.end / BLOCK_BYTES)
                .collect();
            prop_assert_eq!(found, model.into_iter().collect::<Vec<_>>());
        }
    }
}
