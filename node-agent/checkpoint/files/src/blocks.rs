//! What a file holds, in checksums: one per block, kept by both sides.
//!
//! A block's checksum is the sum of those of its *pieces*, the stretches of it that aren't holes; a block that is all
//! hole has none. So both the source, which reads pieces, and the target, which is sent them, can keep it, and a hole
//! is told from zeros that were written. Checksums are XXH3 with 64 bits: two contents of a block of a file are taken
//! for one with a chance of 2^-64, which no accident meets.

use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::record::BLOCK_BYTES;

/// The shortest block: one changed page of a database must not cost much more than itself.
const SHORTEST: u64 = 16 << 10;

/// About how many blocks a file has: larger files have longer ones.
const BLOCKS: u64 = 16 << 10;

/// The checksums of a file's content: 16 bytes of memory for each block that isn't all hole, so at most a thousandth
/// of the content.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Blocks {
    /// How long a block is; a power of two that divides [`BLOCK_BYTES`].
    bytes: u32,
    /// Block numbers, ascending, with their checksums.
    sums: Vec<(u64, u64)>,
}

impl Blocks {
    /// No content yet, of a file that will have about this size. It keeps its block length when it grows.
    pub(super) fn of_size(size: u64) -> Self {
        let bytes = (size / BLOCKS).clamp(SHORTEST, BLOCK_BYTES as u64).next_power_of_two();
        Self { bytes: u32::try_from(bytes).unwrap_or(u32::MAX), sums: Vec::new() }
    }

    /// No content yet, in blocks of this length, if it is one that a file may have.
    pub(super) fn of_length(bytes: u32) -> Option<Self> {
        let valid = bytes.is_power_of_two() && (SHORTEST..=BLOCK_BYTES as u64).contains(&u64::from(bytes));
        valid.then(|| Self { bytes, sums: Vec::new() })
    }

    /// How long a block is.
    pub(super) fn length(&self) -> u32 {
        self.bytes
    }

    /// The number of the block in which an offset lies.
    pub(super) fn number(&self, offset: u64) -> u64 {
        offset / u64::from(self.bytes)
    }

    /// Where a block lies.
    pub(super) fn range(&self, number: u64) -> Range<u64> {
        let begin = number.saturating_mul(u64::from(self.bytes));
        begin..begin.saturating_add(u64::from(self.bytes))
    }

    pub(super) fn get(&self, number: u64) -> Option<u64> {
        let at = self.find(number).ok()?;
        self.sums.get(at).map(|(_, sum)| *sum)
    }

    pub(super) fn set(&mut self, number: u64, sum: Option<u64>) {
        match (self.find(number), sum) {
            (Ok(at), Some(sum)) => self.sums[at].1 = sum,
            (Err(at), Some(sum)) => self.sums.insert(at, (number, sum)),
            (Ok(at), None) => {
                self.sums.remove(at);
            }
            (Err(_), None) => {}
        }
    }

    /// Adds a piece to its block.
    pub(super) fn add(&mut self, offset: u64, piece: &[u8]) {
        let number = self.number(offset);
        let sum = self.get(number).unwrap_or(0).wrapping_add(checksum(offset, piece));
        self.set(number, Some(sum));
    }

    /// Forgets what the blocks of these numbers hold; says from where to where they held something.
    pub(super) fn clear(&mut self, numbers: Range<u64>) -> Option<Range<u64>> {
        let begin = self.sums.partition_point(|(number, _)| *number < numbers.start);
        let end = self.sums.partition_point(|(number, _)| *number < numbers.end);
        let cleared: Vec<_> = self.sums.drain(begin..end.max(begin)).collect();
        let (first, last) = (cleared.first()?.0, cleared.last()?.0);
        Some(self.range(first).start..self.range(last).end)
    }

    /// Forgets what lies beyond a file's end.
    pub(super) fn truncate(&mut self, size: u64) {
        let end = size.div_ceil(u64::from(self.bytes.max(1)));
        self.clear(end..u64::MAX);
    }

    /// Numbers and checksums as bytes, for a digest.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.sums
            .iter()
            .flat_map(|(number, sum)| [number.to_le_bytes(), sum.to_le_bytes()])
            .flatten()
            .collect()
    }

    fn find(&self, number: u64) -> Result<usize, usize> {
        self.sums.binary_search_by_key(&number, |(number, _)| *number)
    }
}

/// The checksum of a piece that begins at an offset of its file.
pub(super) fn checksum(offset: u64, piece: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(offset, piece)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_have_longer_blocks() {
        let lengths = [0, 100, 256 << 20, (256 << 20) + 16_384, 1 << 30, 1 << 40, u64::MAX];
        let lengths = lengths.map(|size| Blocks::of_size(size).length() >> 10);
        assert_eq!(lengths, [16, 16, 16, 32, 64, 256, 256]);
        for length in [0, 1, 8 << 10, 48 << 10, 512 << 10] {
            assert_eq!(Blocks::of_length(length), None);
        }
    }

    #[test]
    fn holes_are_told_from_zeros_and_places_from_each_other() {
        let of = |pieces: &[(u64, &[u8])]| {
            let mut blocks = Blocks::of_size(0);
            pieces.iter().for_each(|(offset, piece)| blocks.add(*offset, piece));
            blocks
        };
        let zeros = of(&[(0, &[0; 8192])]);
        assert_ne!(zeros, of(&[]));
        assert_ne!(zeros, of(&[(0, &[0; 4096])]));
        assert_ne!(zeros, of(&[(4096, &[0; 8192])]));
        assert_eq!(of(&[(0, b"a"), (8192, b"b")]), of(&[(8192, b"b"), (0, b"a")]));
    }

    #[test]
    fn what_is_cleared_is_named() {
        let mut blocks = Blocks::of_size(0);
        [1, 5, 9].into_iter().for_each(|number| blocks.set(number, Some(number)));
        assert_eq!(blocks.clear(2..5), None);
        assert_eq!(blocks.clear(0..6), Some(16_384..6 * 16_384));
        assert_eq!(blocks.clear(2..2), None);
        blocks.truncate(9 * 16_384 + 1);
        assert_eq!(blocks.get(9), Some(9));
        blocks.truncate(9 * 16_384);
        assert_eq!(blocks.get(9), None);
    }
}
