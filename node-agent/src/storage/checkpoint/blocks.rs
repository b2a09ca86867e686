//! Splits checkpoint data into blocks for deduplication.
//!
//! Memory is split into pages. Archives use content-defined chunking (see `fastcdc`), so an
//! insertion into a file changes only the blocks around it, not all that follow.

use std::collections::BTreeMap;

use dray_proto::internal::BlockRun;
use fastcdc::v2020::FastCDC;
use ring::digest::{SHA256, digest};

/// Size of the blocks into which checkpointed memory is split for deduplication, in bytes. One
/// page, the unit in which memory changes and moves.
const MEMORY_BLOCK_BYTES: usize = 4096;
/// Minimum, average and maximum size of the blocks into which a checkpoint's file archives are
/// split for deduplication, in bytes. Smaller blocks find more duplicates, but enlarge the index.
const ARCHIVE_BLOCK_BYTES: (usize, usize, usize) = (4 << 10, 16 << 10, 64 << 10);

/// Content hash that identifies a block of checkpoint data: the first half of its SHA-256.
pub(super) type BlockHash = [u8; 16];

/// Location of a data block in a checkpoint chain (an incremental checkpoint and the checkpoints
/// that it builds on).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockLocation {
    /// Which checkpoint file holds the block: 0 is the checkpoint's own file, 1 is its base (the
    /// checkpoint that it builds on), and so on.
    pub(super) depth: u32,
    /// Index of the data block within its checkpoint file.
    pub(super) number: u32,
}

/// The type of checkpoint data, which determines how the data is split into blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ContentType {
    Memory,
    Archive,
}

/// Splits data into blocks: pages for memory, content-defined chunks for archives.
pub(super) fn split_blocks(content: ContentType, data: &[u8]) -> Vec<&[u8]> {
    match content {
        ContentType::Memory => data.chunks(MEMORY_BLOCK_BYTES).collect(),
        ContentType::Archive => {
            let (least, usual, longest) = ARCHIVE_BLOCK_BYTES;
            let cuts = FastCDC::new(data, least, usual, longest);
            cuts.map(|cut| &data[cut.offset..cut.offset + cut.length]).collect()
        }
    }
}

pub(super) fn hash(block: &[u8]) -> BlockHash {
    let mut hash = BlockHash::default();
    hash.copy_from_slice(&digest(&SHA256, block).as_ref()[..16]);
    hash
}

/// Deduplication index: the blocks that a new checkpoint can reference instead of storing them
/// again.
#[derive(Debug, Default)]
pub(super) struct BlockIndex {
    /// Data blocks referenced by the base checkpoint, which the new incremental checkpoint builds
    /// on.
    base: BTreeMap<BlockHash, BlockLocation>,
    /// Blocks referenced by the new checkpoint so far.
    used: BTreeMap<BlockHash, BlockLocation>,
}

impl BlockIndex {
    /// Seeds the index from a base checkpoint, whose blocks are one file deeper in the new
    /// checkpoint's chain.
    pub(super) fn from_base(
        index: impl IntoIterator<Item = (BlockHash, BlockLocation)>,
    ) -> BlockIndex {
        let down = |(hash, location): (BlockHash, BlockLocation)| {
            (hash, BlockLocation { depth: location.depth + 1, ..location })
        };
        BlockIndex { base: index.into_iter().map(down).collect(), used: BTreeMap::new() }
    }

    /// Looks up a data block that is already stored in this checkpoint or its bases, and marks it
    /// as used by the new checkpoint.
    pub(super) fn find(&mut self, hash: &BlockHash) -> Option<BlockLocation> {
        if let Some(location) = self.used.get(hash) {
            return Some(*location);
        }
        let location = *self.base.get(hash)?;
        self.used.insert(*hash, location);
        Some(location)
    }

    /// Records the location of a data block that has just been written to the new checkpoint.
    pub(super) fn add(&mut self, hash: BlockHash, location: BlockLocation) {
        self.used.insert(hash, location);
    }

    /// Returns all blocks that the new checkpoint references.
    pub(super) fn used(&self) -> &BTreeMap<BlockHash, BlockLocation> {
        &self.used
    }
}

/// Run-length encodes block locations: consecutive blocks become one entry.
pub(super) fn encode_runs(locations: impl IntoIterator<Item = BlockLocation>) -> Vec<BlockRun> {
    let mut runs: Vec<BlockRun> = Vec::new();
    for BlockLocation { depth, number } in locations {
        match runs.last_mut() {
            Some(run) if run.depth == depth && run.first.checked_add(run.count) == Some(number) => {
                run.count += 1
            }
            _ => runs.push(BlockRun { depth, first: number, count: 1 }),
        }
    }
    runs
}

/// Expands runs of consecutive checkpoint blocks into one location per block. The run lengths are
/// untrusted, so the caller must limit how many items it takes.
pub(super) fn decode_runs(runs: &[BlockRun]) -> impl Iterator<Item = BlockLocation> {
    runs.iter().flat_map(|run| {
        (0..run.count)
            .map(|nth| BlockLocation { depth: run.depth, number: run.first.saturating_add(nth) })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_runs_round_trip() {
        let some: Vec<BlockLocation> = [(0, 3), (0, 4), (1, 5), (1, 6), (1, 9), (0, 0)]
            .into_iter()
            .map(|(depth, number)| BlockLocation { depth, number })
            .collect();
        let runs = encode_runs(some.clone());
        assert_eq!(runs.len(), 4);
        assert_eq!(decode_runs(&runs).collect::<Vec<_>>(), some);
    }

    #[test]
    fn insertion_changes_few_blocks() {
        let mut state = 1_u64;
        let noise = std::iter::repeat_with(|| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        });
        let before: Vec<u8> = noise.take(1 << 20).collect();
        let mut after = before.clone();
        after.splice(1000..1000, [7; 5]);

        let hashes = |data: &[u8]| {
            split_blocks(ContentType::Archive, data).into_iter().map(hash).collect::<Vec<_>>()
        };
        let before = hashes(&before);
        let after = hashes(&after);
        let new = after.iter().filter(|hash| !before.contains(hash)).count();
        assert!(after.len() > 16 && new <= 2, "{new} of {}", after.len());
    }
}
