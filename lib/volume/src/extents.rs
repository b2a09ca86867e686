//! Splits the blocks of a volume's disk image that have to be sent into data extents and holes.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::blocks::{BLOCK_BYTES, BlockSet};
use crate::stream::DATA_BYTES_MAX;

/// A run of consecutive blocks that either all have data or are all holes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Extent {
    /// Blocks with data. The range is split at every multiple of the volume stream's maximum record
    /// size, so that checksums don't depend on where the data starts.
    Data(Range<u64>),
    /// Blocks without data, of any length.
    Hole(Range<u64>),
}

impl Extent {
    pub(crate) fn range(&self) -> Range<u64> {
        match self {
            Self::Data(range) | Self::Hole(range) => range.clone(),
        }
    }

    pub(crate) fn data_bytes(&self) -> u64 {
        match self {
            Self::Data(range) => range.end - range.start,
            Self::Hole(_) => 0,
        }
    }
}

/// Iterates over the extents (runs of data or holes) of a volume's sparse disk image, from start to
/// end.
///
/// The image may be written to concurrently. An extent may then be stale, but write tracking
/// reports its blocks again.
#[derive(Debug)]
pub(crate) struct Extents<'a> {
    image: &'a File,
    size_bytes: u64,
    /// Offset up to which extents have been returned.
    offset: u64,
    /// The last data region found. Cached because `SEEK_HOLE` is slow in a fragmented file.
    content: Range<u64>,
}

impl<'a> Extents<'a> {
    pub(crate) fn new(image: &'a File, size_bytes: u64) -> Self {
        Self { image, size_bytes, offset: 0, content: 0..0 }
    }

    /// Returns the disk image's next run of data or holes, considering only the blocks in `blocks`.
    pub(crate) fn next(&mut self, blocks: &BlockSet) -> rustix::io::Result<Option<Extent>> {
        let Some(run) = blocks.next_run(self.offset).filter(|run| run.start < self.size_bytes)
        else {
            return Ok(None);
        };

        let run = run.start..run.end.min(self.size_bytes);
        if run.start >= self.content.end {
            self.content = self.find_content(run.start)?;
        }

        let extent = first_extent(run, &self.content);
        self.offset = extent.range().end;
        Ok(Some(extent))
    }

    /// Returns the first data region at or after `from` in the sparse disk image, or an empty range
    /// at the end of the image if there is none.
    pub(crate) fn find_content(&self, from: u64) -> rustix::io::Result<Range<u64>> {
        let start = match seek(self.image, SeekFrom::Data(from)) {
            Err(Errno::NXIO) => return Ok(self.size_bytes..self.size_bytes),
            result => result?,
        };

        // If the block at `start` has been discarded since, the next hole is right there. It then
        // still counts as data, and reads as zeros.
        let end = seek(self.image, SeekFrom::Hole(start))?.max(start + 1);

        // The underlying file system may have smaller blocks than the volume.
        Ok(start / BLOCK_BYTES * BLOCK_BYTES..end.next_multiple_of(BLOCK_BYTES))
    }
}

/// Whether all blocks of an image are allocated, including those of its holes.
pub(crate) fn is_thick(image: &File) -> bool {
    image.metadata().is_ok_and(|image| image.blocks() * 512 >= image.len().max(1))
}

/// Returns the leading part of the byte range `run` that is either all data or all hole. `content`
/// is the file's next data region, and must not end before `run` starts.
fn first_extent(run: Range<u64>, content: &Range<u64>) -> Extent {
    if run.start < content.start {
        Extent::Hole(run.start..run.end.min(content.start))
    } else {
        let boundary = (run.start / DATA_BYTES_MAX + 1) * DATA_BYTES_MAX;
        Extent::Data(run.start..run.end.min(content.end).min(boundary))
    }
}

#[cfg(test)]
#[expect(clippy::single_range_in_vec_init, reason = "these are lists of ranges")]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{FallocateFlags, fallocate};

    use super::*;

    #[test]
    fn splits_data_and_holes() {
        const MIB: u64 = 1 << 20;

        let file = tempfile::tempfile().unwrap();
        file.set_len(16 * MIB).unwrap();
        for offset in [MIB, 4 * MIB, 5 * MIB] {
            file.write_all_at(&[1; 1 << 20], offset).unwrap();
        }

        let extents = |ranges: &[Range<u64>]| {
            let mut blocks = BlockSet::default();
            for range in ranges.iter() {
                blocks.insert(range.clone());
            }
            let mut extents = Extents::new(&file, 16 * MIB);
            std::iter::from_fn(|| extents.next(&blocks).unwrap()).collect::<Vec<_>>()
        };

        use Extent::{Data, Hole};

        for (ranges, expected) in [
            (vec![], vec![]),
            (vec![0..4096, 8192..12288], vec![Hole(0..4096), Hole(8192..12288)]),
            (vec![MIB - 4096..MIB + 4096], vec![Hole(MIB - 4096..MIB), Data(MIB..MIB + 4096)]),
            (
                vec![5 * MIB - 4096..5 * MIB + 4096],
                vec![Data(5 * MIB - 4096..5 * MIB), Data(5 * MIB..5 * MIB + 4096)],
            ),
            (
                vec![4 * MIB..32 * MIB],
                vec![Data(4 * MIB..5 * MIB), Data(5 * MIB..6 * MIB), Hole(6 * MIB..16 * MIB)],
            ),
        ] {
            assert_eq!(extents(&ranges), expected, "{ranges:?}");
        }
    }

    #[test]
    fn block_discarded_during_the_search_is_still_covered() {
        let file = tempfile::tempfile().unwrap();
        file.set_len(BLOCK_BYTES).unwrap();
        let blocks = BlockSet::full(BLOCK_BYTES);

        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                for _ in 0..5000 {
                    file.write_all_at(&[1], 0).unwrap();
                    fallocate(&file, punch, 0, BLOCK_BYTES).unwrap();
                }
            });
            while !writer.is_finished() {
                let extent = Extents::new(&file, BLOCK_BYTES).next(&blocks).unwrap().unwrap();
                assert_eq!(extent.range(), 0..BLOCK_BYTES);
            }
        });
    }
}
