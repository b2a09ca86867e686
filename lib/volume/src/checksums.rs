//! Checksums of what a sender has sent, with which it recovers from a gap in write tracking.
//!
//! The size of a chunk depends on that of the image, which bounds their memory.
//!
//! Holes are distinct from zeroes, so a copy that has zeroes where the source has a hole differs
//! from it. The checksum of a hole is zero.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

use dray_linux::checksum::ChecksumKey;

use crate::blocks::{BLOCK_BYTES, BlockSet, to_usize};
use crate::error::VolumeIoError;
use crate::image_reader::{ImageReader, drop_page_cache};
use crate::stream::StreamRecord;

/// Maximum number of chunks that a volume's disk image is divided into for checksumming. Their
/// checksums take 2 MiB. Balances that memory against how much one changed block makes a large
/// volume resend.
const CHUNKS_MAX: u64 = 1 << 18;

/// Placeholder checksum for a chunk of a disk image whose content is unknown. A real checksum is no
/// more likely to equal it than any two checksums are to collide.
const UNKNOWN: u64 = u64::MAX;

/// Per-chunk checksums of the receiver's copy of a volume, which the sender computes from the data
/// it sends. They determine what to resend when block write tracking fails. A chunk that was only
/// partly updated has no known checksum and is resent.
#[derive(Debug, Default)]
pub(crate) struct SentChecksums {
    key: ChecksumKey,
    chunk_bytes: u64,
    sums: Vec<u64>,
    /// The offset in the disk image at which the last sent record ended, and the running checksum
    /// of the chunk it is in. Set only if that chunk was sent contiguously from its start.
    partial: Option<(u64, u64)>,
}

impl SentChecksums {
    /// Returns the byte ranges in which the sender's image equals the receiver's copy.
    pub(crate) fn matching_ranges(
        &self,
        image: &File,
        path: &Path,
        size_bytes: u64,
    ) -> Result<Vec<Range<u64>>, VolumeIoError> {
        if self.sums.is_empty() {
            return Ok(Vec::new());
        }
        let sums = checksum_chunks(image, path, size_bytes, self.chunk_bytes, &self.key)?;
        Ok(matching_chunks(&sums, &self.sums, self.chunk_bytes))
    }

    /// Notes that the receiver may have anything in these blocks.
    pub(crate) fn forget(&mut self, blocks: &BlockSet) {
        self.partial = None;
        for run in blocks.runs() {
            let end = to_usize(run.end.div_ceil(self.chunk_bytes)).min(self.sums.len());
            self.sums[to_usize(run.start / self.chunk_bytes).min(end)..end].fill(UNKNOWN);
        }
    }

    /// Tracks, on the sending node, how a message of the volume stream changes the receiver's copy.
    /// Each pass over the volume must start with [`StreamRecord::Start`].
    pub(crate) fn update(&mut self, record: StreamRecord<'_>) {
        match record {
            StreamRecord::Start { size_bytes, .. } => self.resize(size_bytes),
            StreamRecord::Data { offset, data } => {
                self.update_range(offset..offset + data.len() as u64, Some(data))
            }
            StreamRecord::Hole { offset, bytes } => self.update_range(offset..offset + bytes, None),
            StreamRecord::End { .. } => {}
        }
    }

    pub(crate) fn resize(&mut self, size_bytes: u64) {
        if self.chunk_bytes != chunk_bytes(size_bytes) {
            *self = Self { chunk_bytes: chunk_bytes(size_bytes), ..Self::default() };
        }
        self.sums.resize(to_usize(size_bytes.div_ceil(self.chunk_bytes)), UNKNOWN);
    }

    /// Updates the checksums of the chunks that a sent range touches. `data` is `None` for a hole.
    /// A chunk's checksum is known only if the chunk was sent from its start to its end without a
    /// gap.
    fn update_range(&mut self, range: Range<u64>, data: Option<&[u8]>) {
        let mut at = range.start;
        while at < range.end {
            let chunk = at / self.chunk_bytes;
            let chunk_start = chunk * self.chunk_bytes;
            let chunk_end = (chunk + 1) * self.chunk_bytes;
            let end = range.end.min(chunk_end);

            // The chunk's running checksum, first up to `at` and then up to `end`.
            let mut sum = match self.partial {
                _ if at == chunk_start => Some(0),
                Some((previous_end, sum)) if previous_end == at => Some(sum),
                // A part of the chunk before `at` wasn't sent.
                _ => None,
            };
            // A hole leaves the checksum unchanged.
            if let Some(data) = data {
                let piece = &data[to_usize(at - range.start)..to_usize(end - range.start)];
                sum = sum.map(|sum| self.key.chain(sum, at, piece));
            }

            self.sums[to_usize(chunk)] = match sum {
                Some(sum) if end == chunk_end => sum,
                _ => UNKNOWN,
            };
            self.partial = sum.map(|sum| (end, sum));

            at = end;
        }
    }
}

/// Returns the size of the chunks in which a disk image of `size_bytes` is checksummed. It is a
/// power of two, so that the boundaries of the stream's data records align with chunk boundaries.
fn chunk_bytes(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(CHUNKS_MAX).next_power_of_two().max(BLOCK_BYTES)
}

fn matching_chunks(one: &[u64], other: &[u64], part_bytes: u64) -> Vec<Range<u64>> {
    let pairs = (0_u64..).zip(one.iter().zip(other)).filter(|(_, (one, other))| one == other);
    pairs.map(|(at, _)| at * part_bytes..(at + 1) * part_bytes).collect()
}

/// Computes the checksum of each chunk of a volume's disk image, reading from disk rather than the
/// page cache.
fn checksum_chunks(
    image: &File,
    path: &Path,
    size_bytes: u64,
    part_bytes: u64,
    key: &ChecksumKey,
) -> Result<Vec<u64>, VolumeIoError> {
    drop_page_cache(image, path)?;
    let mut sums = vec![0; to_usize(size_bytes.div_ceil(part_bytes))];
    let blocks = BlockSet::full(size_bytes);
    let mut reader = ImageReader::new(image, path, size_bytes);
    while let Some(record) = reader.next(&blocks)? {
        if let StreamRecord::Data { offset, data } = record {
            add(key, &mut sums, part_bytes, offset, data);
        }
    }
    Ok(sums)
}

/// Feeds data at `offset` of a disk image into the checksums of all chunks that it overlaps.
fn add(key: &ChecksumKey, sums: &mut [u64], part_bytes: u64, mut offset: u64, mut data: &[u8]) {
    while !data.is_empty() {
        let left_bytes = part_bytes - offset % part_bytes;
        let (here, rest) = data.split_at(data.len().min(to_usize(left_bytes)));
        let sum = &mut sums[to_usize(offset / part_bytes)];
        *sum = key.chain(*sum, offset, here);
        offset += here.len() as u64;
        data = rest;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    const MIB: u64 = 1 << 20;
    const SIZE: u64 = 7 * MIB / 2;

    fn image(content: &[(u64, &[u8])]) -> File {
        let file = tempfile::tempfile().unwrap();
        file.set_len(SIZE).unwrap();
        for (offset, data) in content.iter() {
            file.write_all_at(data, *offset).unwrap();
        }
        file.sync_all().unwrap();
        file
    }

    #[test]
    fn finds_differing_chunks() {
        let ones = &[1; 4096][..];
        let zeroes = &[0; 4096][..];
        let path = Path::new("image");
        let base = [(4096, ones), (MIB, ones), (3 * MIB, ones)];
        for (content, expected) in [
            (&base[..], vec![]),
            (&[(4096, ones), (3 * MIB, ones)], vec![MIB]),
            (&[(8192, ones), (MIB, ones), (2 * MIB, zeroes)], vec![4096, 8192, 2 * MIB, 3 * MIB]),
            (&[(4096, ones), (16384, zeroes), (MIB, ones), (3 * MIB, ones)], vec![16384]),
        ] {
            let mut sent = SentChecksums::default();
            sent.resize(SIZE);
            sent.sums = checksum_chunks(&image(content), path, SIZE, 4096, &sent.key).unwrap();

            let same = sent.matching_ranges(&image(&base), path, SIZE).unwrap();
            let differs = |at: &u64| !same.iter().any(|part| part.contains(at));
            let found: Vec<_> =
                (0..SIZE / 4096).map(|block| block * 4096).filter(differs).collect();
            assert_eq!(found, expected, "{content:?}");
        }
    }

    #[test]
    fn sender_knows_checksums_of_fully_sent_chunks() {
        let size_bytes = 4 << 30;
        let ones = &[1; 16384][..];
        let mut sent = SentChecksums::default();
        for record in [
            StreamRecord::Start { round: 0, size_bytes },
            StreamRecord::Data { offset: 0, data: ones },
            StreamRecord::Hole { offset: 16384, bytes: 4096 },
            StreamRecord::Data { offset: 20480, data: ones },
            StreamRecord::Hole { offset: 36864, bytes: MIB },
            // Partial updates of the first and the fifth chunk.
            StreamRecord::Data { offset: 4096, data: &ones[4096..] },
            StreamRecord::Data { offset: 65536, data: &ones[4096..] },
        ] {
            sent.update(record);
        }

        let mut expected = [0; 4];
        add(&sent.key, &mut expected, 16384, 20480, ones);
        assert_eq!(sent.sums[..6], [UNKNOWN, expected[1], expected[2], 0, UNKNOWN, 0]);
        sent.update(StreamRecord::Start { round: 1, size_bytes: 2 * size_bytes });
        assert!(
            sent.sums.iter().all(|sum| *sum == UNKNOWN),
            "a new chunk size should invalidate all checksums"
        );
    }

    #[test]
    fn chunk_size_bounds_list_length() {
        for (size_bytes, expected) in
            [(0, 4096), (1 << 30, 4096), (2 << 30, 8192), (3 << 30, 16384), (1 << 40, 4 * MIB)]
        {
            assert_eq!(chunk_bytes(size_bytes), expected, "{size_bytes}");
        }
    }
}
