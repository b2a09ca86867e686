//! The baseline: how a replica tells a sender what it already has. All numbers are little-endian
//! `u64`s.
//!
//! ```text
//! the blocks that have diverged:  the sender's link, { start, end }..., 0, 0
//! all blocks that have data:      a new link, seed, { start, end, a checksum per block }..., 0, 0
//! ```
//!
//! A *link* identifies a pair of copies whose writes have been tracked since they were compared.
//! Checksums are compared as they arrive, so both nodes read their disks at the same time.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::Path;

use dray_linux::checksum::ChecksumKey;

use crate::blocks::{BLOCK_BYTES, BlockSet, to_usize};
use crate::error::{VolumeIoError, failed};
use crate::image_reader::{ImageReader, drop_page_cache, open};
use crate::link::LinkId;
use crate::stream::StreamRecord;

const END: [u64; 2] = [0, 0];

/// Reads a baseline, which is untrusted, and nothing beyond it.
pub(crate) struct BaselineReader<'a> {
    stream: &'a mut dyn Read,
    /// The sender's image.
    path: &'a Path,
    /// The blocks whose checksums come next.
    run: Range<u64>,
}

struct BlockChecksum {
    offset: u64,
    sum: u64,
}

/// Returns roughly how much of a replica a part of its checksums stands for, in whole mebibytes.
pub fn compared_bytes(baseline_bytes: usize) -> u64 {
    (baseline_bytes as u64 / 8 * BLOCK_BYTES) >> 20 << 20
}

pub(crate) fn write_diverged(
    out: &mut impl Write,
    link: LinkId,
    blocks: &BlockSet,
) -> io::Result<()> {
    write_words(out, [link.0])?;
    write_words(out, blocks.runs().flat_map(|run| [run.start, run.end]))?;
    write_words(out, END)
}

/// Writes the second form of the baseline: a checksum of each block that has data in the image at
/// `path`.
pub(crate) fn write_checksums(
    out: &mut impl Write,
    link: LinkId,
    path: &Path,
) -> Result<(), VolumeIoError> {
    let send_failed = || failed("send the checksums of", path);
    let (image, size_bytes) = open(path)?;
    // A loop device's writes may have bypassed the page cache, so drop the stale pages from it.
    drop_page_cache(&image, path)?;

    // The default key is random. The sender needs its seed to compute comparable checksums.
    let key = ChecksumKey::default();
    write_words(out, [link.0, key.seed()]).map_err(send_failed())?;

    let all_blocks = BlockSet::full(size_bytes);
    let mut reader = ImageReader::new(&image, path, size_bytes);
    while let Some(record) = reader.next(&all_blocks)? {
        if let StreamRecord::Data { offset, data } = record {
            let sums = data.chunks(to_usize(BLOCK_BYTES)).map(|block| key.checksum(block));
            let end = offset + data.len() as u64;
            write_words(out, [offset, end].into_iter().chain(sums)).map_err(send_failed())?;
        }
    }

    write_words(out, END).map_err(send_failed())
}

fn write_words(out: &mut impl Write, words: impl IntoIterator<Item = u64>) -> io::Result<()> {
    for word in words {
        out.write_all(&word.to_le_bytes())?;
    }
    Ok(())
}

impl<'a> BaselineReader<'a> {
    pub(crate) fn start(
        stream: &'a mut dyn Read,
        path: &'a Path,
    ) -> Result<(LinkId, Self), VolumeIoError> {
        let mut reader = Self { stream, path, run: 0..0 };
        Ok((LinkId(reader.read_word()?), reader))
    }

    pub(crate) fn diverged(mut self, size_bytes: u64) -> Result<BlockSet, VolumeIoError> {
        let mut blocks = BlockSet::default();
        while self.next_run()? {
            blocks.insert(self.run.start..self.run.end.min(size_bytes));
        }
        Ok(blocks)
    }

    /// Returns the blocks in which the replica may differ from `image`. The image is read only as
    /// far as the replica has data, and each record that is read is passed to `on_read`.
    pub(crate) fn compare(
        mut self,
        image: &File,
        size_bytes: u64,
        mut on_read: impl FnMut(StreamRecord<'_>),
    ) -> Result<BlockSet, VolumeIoError> {
        let key = ChecksumKey::from_seed(self.read_word()?);
        // A loop device's writes may have bypassed the page cache, so drop the stale pages from it.
        drop_page_cache(image, self.path)?;

        let all_blocks = BlockSet::full(size_bytes);
        // Every block counts as different until it is shown to be the same.
        let mut differing = BlockSet::full(size_bytes);
        let mut reader = ImageReader::new(image, self.path, size_bytes);
        // Both sides advance by offset. `theirs` is the replica's next block with data.
        let mut theirs = self.next_checksum()?;
        while theirs.is_some()
            && let Some(ours) = reader.next(&all_blocks)?
            && let Some(range) = ours.range()
        {
            on_read(ours);
            // A hole matches wherever the replica has a hole too. The loop below puts back the
            // blocks in which it has data.
            if matches!(ours, StreamRecord::Hole { .. }) {
                differing.remove(range.clone());
            }

            while let Some(block) = theirs.take_if(|block| block.offset < range.end) {
                if block.matches(ours, &key) {
                    differing.remove(block.range());
                } else {
                    differing.insert(block.range());
                }
                theirs = self.next_checksum()?;
            }
        }

        // The replica may be longer than the image. Consume the rest of its baseline.
        while theirs.is_some() {
            theirs = self.next_checksum()?;
        }
        Ok(differing)
    }

    fn next_checksum(&mut self) -> Result<Option<BlockChecksum>, VolumeIoError> {
        if self.run.is_empty() && !self.next_run()? {
            return Ok(None);
        }

        let offset = self.run.start;
        self.run.start += BLOCK_BYTES;
        Ok(Some(BlockChecksum { offset, sum: self.read_word()? }))
    }

    /// Returns `false` at the end.
    fn next_run(&mut self) -> Result<bool, VolumeIoError> {
        let [start, end] = [self.read_word()?, self.read_word()?];
        if [start, end] == END {
            return Ok(false);
        }
        if start < self.run.end || end <= start || !(start | end).is_multiple_of(BLOCK_BYTES) {
            return Err(self.error(io::Error::other("its blocks are unaligned or out of order")));
        }

        self.run = start..end;
        Ok(true)
    }

    fn read_word(&mut self) -> Result<u64, VolumeIoError> {
        let mut bytes = [0; 8];
        self.stream.read_exact(&mut bytes).map_err(|cause| self.error(cause))?;
        Ok(u64::from_le_bytes(bytes))
    }

    fn error(&self, cause: io::Error) -> VolumeIoError {
        failed("compare the other node's copy with", self.path)(cause)
    }
}

impl BlockChecksum {
    fn range(&self) -> Range<u64> {
        self.offset..self.offset + BLOCK_BYTES
    }

    fn matches(&self, record: StreamRecord<'_>, key: &ChecksumKey) -> bool {
        let StreamRecord::Data { offset, data } = record else { return false };
        let start = to_usize(self.offset - offset);
        data.get(start..start + to_usize(BLOCK_BYTES))
            .is_some_and(|block| key.checksum(block) == self.sum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_baselines_are_rejected() {
        let image = tempfile::tempfile().unwrap();
        for runs in
            [&[][..], &[1, 4096, 7, 0, 0], &[4096, 4096, 0, 0], &[4096, 8192, 7, 0, 4096, 7, 0, 0]]
        {
            let mut stream = Vec::new();
            write_words(&mut stream, [&[1, 2], runs].concat()).unwrap();

            let mut stream = &stream[..];
            let (_, reader) = BaselineReader::start(&mut stream, Path::new("image")).unwrap();
            assert!(reader.compare(&image, 1 << 20, |_| ()).is_err(), "{runs:?}");
        }
    }
}
