//! Per-block checksums of file content, which both the source and the target of a file transfer
//! maintain so that only changed blocks are sent.
//!
//! A block's checksum is the sum of the checksums of its *pieces* (its non-hole extents); a block
//! that is entirely a hole has none. Both the source, which reads pieces, and the target, which
//! receives them, can therefore compute it, and a hole is distinct from written zeros. Checksums
//! are 64-bit XXH3, so an accidental collision has a negligible probability of 2^-64. A crafted one
//! is easy, so the source decides what to send by a second checksum, which is keyed.

use std::ops::Range;

use dray_linux::checksum::ChecksumKey;
use twox_hash::XxHash3_64;

use crate::record::BLOCK_BYTES;

/// Minimum size of a checksummed file block. Small enough that one changed database page causes
/// little extra traffic.
const BLOCK_BYTES_MIN: u64 = 16 << 10;

/// Approximate number of checksummed blocks per file. Larger files get larger blocks. More would
/// resend less for each change, but the checksums take memory.
const BLOCKS_PER_FILE: u64 = 16 << 10;

/// The block checksums of one file. Takes 24 bytes of memory per non-hole block, at most 0.2% of
/// the content size.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BlockChecksums {
    /// The block size, a power of two that divides [`BLOCK_BYTES`].
    bytes: u32,
    /// Pairs of block index and checksum, sorted by index.
    sums: Vec<(u64, BlockChecksum)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct BlockChecksum {
    shared: u64,
    /// Zero on the target.
    keyed: u64,
}

impl BlockChecksums {
    /// Creates an empty set of block checksums, with a block size suited to a file of `size` bytes.
    /// The block size stays fixed when the file grows.
    pub(super) fn for_file_size(size: u64) -> Self {
        let bytes =
            (size / BLOCKS_PER_FILE).clamp(BLOCK_BYTES_MIN, BLOCK_BYTES as u64).next_power_of_two();
        Self { bytes: u32::try_from(bytes).unwrap_or(u32::MAX), sums: Vec::new() }
    }

    /// Creates an empty set of block checksums with the given block size. Returns `None` if the
    /// size is invalid.
    pub(super) fn with_block_size(bytes: u32) -> Option<Self> {
        let valid = bytes.is_power_of_two()
            && (BLOCK_BYTES_MIN..=BLOCK_BYTES as u64).contains(&u64::from(bytes));
        valid.then(|| Self { bytes, sums: Vec::new() })
    }

    pub(super) fn block_size(&self) -> u32 {
        self.bytes
    }

    /// Returns the index of the file block that contains `offset`.
    pub(super) fn index_of(&self, offset: u64) -> u64 {
        offset / u64::from(self.bytes)
    }

    /// Returns the byte range that a block covers in its file.
    pub(super) fn range(&self, number: u64) -> Range<u64> {
        let begin = number.saturating_mul(u64::from(self.bytes));
        begin..begin.saturating_add(u64::from(self.bytes))
    }

    pub(super) fn has_data(&self, number: u64) -> bool {
        self.find(number).is_ok()
    }

    /// Records the pieces that the source has read of a block, by offset. Returns whether the block
    /// has changed.
    pub(super) fn replace(&mut self, number: u64, pieces: &[(u64, &[u8])]) -> bool {
        let key = ChecksumKey::of_this_process();
        let keyed = pieces
            .iter()
            .map(|(offset, piece)| key.chain(0, *offset, piece))
            .reduce(u64::wrapping_add);
        if keyed == self.get(number).map(|sum| sum.keyed) {
            return false;
        }

        let shared = pieces
            .iter()
            .map(|(offset, piece)| checksum(*offset, piece))
            .fold(0, u64::wrapping_add);
        self.set(number, keyed.map(|keyed| BlockChecksum { shared, keyed }));
        true
    }

    fn get(&self, number: u64) -> Option<BlockChecksum> {
        let at = self.find(number).ok()?;
        self.sums.get(at).map(|(_, sum)| *sum)
    }

    fn set(&mut self, number: u64, sum: Option<BlockChecksum>) {
        match (self.find(number), sum) {
            (Ok(at), Some(sum)) => self.sums[at].1 = sum,
            (Err(at), Some(sum)) => self.sums.insert(at, (number, sum)),
            (Ok(at), None) => {
                self.sums.remove(at);
            }
            (Err(_), None) => {}
        }
    }

    /// Adds the checksum of a data extent to the checksum of the file block that contains it.
    pub(super) fn add(&mut self, offset: u64, piece: &[u8]) {
        let number = self.index_of(offset);
        let shared =
            self.get(number).unwrap_or_default().shared.wrapping_add(checksum(offset, piece));
        self.set(number, Some(BlockChecksum { shared, keyed: 0 }));
    }

    /// Removes the checksums of the given file blocks. Returns the byte range spanning the blocks
    /// that had one, if any did.
    pub(super) fn clear(&mut self, numbers: Range<u64>) -> Option<Range<u64>> {
        let begin = self.sums.partition_point(|(number, _)| *number < numbers.start);
        let end = self.sums.partition_point(|(number, _)| *number < numbers.end);
        let cleared: Vec<_> = self.sums.drain(begin..end.max(begin)).collect();
        let first = cleared.first()?.0;
        let last = cleared.last()?.0;
        Some(self.range(first).start..self.range(last).end)
    }

    /// Removes the checksums of blocks beyond the file size `size`.
    pub(super) fn truncate(&mut self, size: u64) {
        let end = size.div_ceil(u64::from(self.bytes.max(1)));
        self.clear(end..u64::MAX);
    }

    /// Serializes the block indices and checksums as input for a digest.
    pub(super) fn bytes(&self) -> Vec<u8> {
        self.sums
            .iter()
            .flat_map(|(number, sum)| [number.to_le_bytes(), sum.shared.to_le_bytes()])
            .flatten()
            .collect()
    }

    fn find(&self, number: u64) -> Result<usize, usize> {
        self.sums.binary_search_by_key(&number, |(number, _)| *number)
    }
}

/// Returns the checksum of a data extent, seeded with its offset in the file.
fn checksum(offset: u64, piece: &[u8]) -> u64 {
    XxHash3_64::oneshot_with_seed(offset, piece)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_have_larger_blocks() {
        let lengths = [0, 100, 256 << 20, (256 << 20) + 16_384, 1 << 30, 1 << 40, u64::MAX];
        let lengths = lengths.map(|size| BlockChecksums::for_file_size(size).block_size() >> 10);
        assert_eq!(lengths, [16, 16, 16, 32, 64, 256, 256]);
        for length in [0, 1, 8 << 10, 48 << 10, 512 << 10] {
            assert_eq!(BlockChecksums::with_block_size(length), None);
        }
    }

    #[test]
    fn checksums_distinguish_holes_zeros_and_offsets() {
        let of = |pieces: &[(u64, &[u8])]| {
            let mut blocks = BlockChecksums::for_file_size(0);
            for (offset, piece) in pieces.iter() {
                blocks.add(*offset, piece);
            }
            blocks
        };
        let zeros = of(&[(0, &[0; 8192])]);
        assert_ne!(zeros, of(&[]));
        assert_ne!(zeros, of(&[(0, &[0; 4096])]));
        assert_ne!(zeros, of(&[(4096, &[0; 8192])]));

        assert_eq!(of(&[(0, b"a"), (8192, b"b")]), of(&[(8192, b"b"), (0, b"a")]));
    }

    #[test]
    fn clear_returns_removed_range() {
        let mut blocks = BlockChecksums::for_file_size(0);
        for number in [1, 5, 9] {
            blocks.add(number * 16_384, b"x");
        }

        assert_eq!(blocks.clear(2..5), None);
        assert_eq!(blocks.clear(0..6), Some(16_384..6 * 16_384));
        assert_eq!(blocks.clear(2..2), None);
        blocks.truncate(9 * 16_384 + 1);
        assert!(blocks.has_data(9));
        blocks.truncate(9 * 16_384);

        assert_eq!(blocks.get(9), None);
    }

    #[test]
    fn crafted_change_is_sent() {
        let [before, after] = [[100, 0], [1, 99]].map(|[first, second]| {
            let mut words = [0_u32; 1024];
            words[..2].copy_from_slice(&[0x396c_feb8, first]);
            words[16..18].copy_from_slice(&[0x2c81_017c, second]);
            words.map(u32::to_le_bytes).concat()
        });
        assert_eq!(checksum(0, &before), checksum(0, &after));

        let mut blocks = BlockChecksums::for_file_size(0);
        assert_eq!(
            [&before, &after, &after].map(|data| blocks.replace(0, &[(0, data)])),
            [true, true, false]
        );
    }
}
