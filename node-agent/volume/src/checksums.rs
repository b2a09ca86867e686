//! Per-chunk checksums of a volume's disk image, which let a sender skip the chunks that the receiver already
//! has.
//!
//! A checksum list starts with the chunk size, which depends on the image's size: scattered writes to a small
//! volume invalidate little data, and the list of a large volume still fits into one message.
//! The seed of its [`ChecksumKey`] comes second.
//!
//! Holes are distinct from zeroes, so a copy that has zeroes where the source has a hole differs from it. The
//! checksum of a hole is zero.

use std::fs::File;
use std::ops::Range;
use std::path::Path;

use dray_linux::checksum::ChecksumKey;

use crate::blocks::{BLOCK_BYTES, BlockSet, to_usize};
use crate::error::VolumeIoError;
use crate::image_reader::{ImageReader, drop_page_cache};
use crate::stream::StreamRecord;

/// Maximum number of chunks that a volume's disk image is divided into for checksumming. Their checksums take
/// 2 MiB.
const CHUNKS_MAX: u64 = 1 << 18;

/// Placeholder checksum for a chunk of a disk image whose content is unknown. A real checksum is no more
/// likely to equal it than any two checksums are to collide.
const UNKNOWN: u64 = u64::MAX;

/// Per-chunk checksums of the receiver's copy of a volume, which the sender computes from the data it sends.
/// They determine what to resend when block write tracking fails. A chunk that was only partly updated has no
/// known checksum and is resent.
#[derive(Debug, Default)]
pub(crate) struct SentChecksums {
    key: ChecksumKey,
    chunk_bytes: u64,
    sums: Vec<u64>,
    /// The offset in the disk image at which the last sent record ended, and the running checksum of the
    /// chunk it is in. Set only if that chunk was sent contiguously from its start.
    partial: Option<(u64, u64)>,
}

impl SentChecksums {
    /// Starts from the checksum list that the receiver reported for its copy of the volume.
    pub(crate) fn from_list(list: &[u64]) -> Self {
        let &[chunk_bytes, seed, ref sums @ ..] = list else { return Self::default() };
        Self { key: ChecksumKey::from_seed(seed), chunk_bytes, sums: sums.to_vec(), partial: None }
    }

    /// Returns the checksum list in the format that [`matching_ranges`] takes.
    pub(crate) fn list(&self) -> Vec<u64> {
        [&[self.chunk_bytes, self.key.seed()], &self.sums[..]].concat()
    }

    /// Tracks, on the sending node, how a message of the volume stream changes the receiver's copy. Each
    /// pass over the volume must start with [`StreamRecord::Start`].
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

    fn resize(&mut self, size_bytes: u64) {
        if self.chunk_bytes != chunk_bytes(size_bytes) {
            *self = Self { chunk_bytes: chunk_bytes(size_bytes), ..Self::default() };
        }
        self.sums.resize(to_usize(size_bytes.div_ceil(self.chunk_bytes)), UNKNOWN);
    }

    fn update_range(&mut self, range: Range<u64>, data: Option<&[u8]>) {
        let mut at = range.start;
        while at < range.end {
            let part = at / self.chunk_bytes;
            let (part_start, part_end) = (part * self.chunk_bytes, (part + 1) * self.chunk_bytes);
            let end = range.end.min(part_end);
            let continued = self.partial.filter(|(last_end, _)| *last_end == at).map(|(_, sum)| sum);
            let before = if at == part_start { Some(0) } else { continued };
            let here = data.map(|data| &data[to_usize(at - range.start)..to_usize(end - range.start)]);
            let sum = before.map(|sum| here.map_or(sum, |here| self.key.chain(sum, at, here)));
            self.sums[to_usize(part)] = sum.filter(|_| end == part_end).unwrap_or(UNKNOWN);
            (self.partial, at) = (sum.map(|sum| (end, sum)), end);
        }
    }
}

/// Computes the checksum list of a volume's disk image: the chunk size, a new key, and one checksum per chunk.
pub(crate) fn checksum_list(image: &File, path: &Path, size_bytes: u64) -> Result<Vec<u64>, VolumeIoError> {
    let part_bytes = chunk_bytes(size_bytes);
    let key = ChecksumKey::default();
    let sums = checksum_chunks(image, path, size_bytes, part_bytes, &key)?;
    Ok([&[part_bytes, key.seed()], &sums[..]].concat())
}

/// Returns the byte ranges in which a volume's disk image matches the checksum list `list`. The list comes
/// from another node and is untrusted.
pub(crate) fn matching_ranges(
    image: &File,
    path: &Path,
    size_bytes: u64,
    list: &[u64],
) -> Result<Vec<Range<u64>>, VolumeIoError> {
    let &[part_bytes, seed, ref others @ ..] = list else { return Ok(Vec::new()) };
    if !part_bytes.is_power_of_two() || part_bytes < BLOCK_BYTES {
        return Ok(Vec::new());
    }
    let size_bytes = size_bytes.min(part_bytes.saturating_mul(others.len() as u64));
    let sums = checksum_chunks(image, path, size_bytes, part_bytes, &ChecksumKey::from_seed(seed))?;
    Ok(matching_chunks(&sums, others, part_bytes))
}

/// Returns the size of the chunks in which a disk image of `size_bytes` is checksummed. It is a power of two,
/// so that the boundaries of the stream's data records align with chunk boundaries.
fn chunk_bytes(size_bytes: u64) -> u64 {
    size_bytes.div_ceil(CHUNKS_MAX).next_power_of_two().max(BLOCK_BYTES)
}

fn matching_chunks(one: &[u64], other: &[u64], part_bytes: u64) -> Vec<Range<u64>> {
    let pairs = (0_u64..).zip(one.iter().zip(other)).filter(|(_, (one, other))| one == other);
    pairs.map(|(at, _)| at * part_bytes..(at + 1) * part_bytes).collect()
}

/// Computes the checksum of each chunk of a volume's disk image, reading from disk rather than the page
/// cache.
fn checksum_chunks(
    image: &File,
    path: &Path,
    size_bytes: u64,
    part_bytes: u64,
    key: &ChecksumKey,
) -> Result<Vec<u64>, VolumeIoError> {
    drop_page_cache(image, path, None)?;
    let mut sums = vec![0; to_usize(size_bytes.div_ceil(part_bytes))];
    let mut blocks = BlockSet::default();
    blocks.insert(0..size_bytes);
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
        (offset, data) = (offset + here.len() as u64, rest);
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
        content.iter().for_each(|(offset, data)| file.write_all_at(data, *offset).unwrap());
        file.sync_all().unwrap();
        file
    }

    #[test]
    fn finds_differing_chunks() {
        let (ones, zeroes) = (&[1; 4096][..], &[0; 4096][..]);
        let path = Path::new("image");
        let base = [(4096, ones), (MIB, ones), (3 * MIB, ones)];
        for (content, expected) in [
            (&base[..], vec![]),
            (&[(4096, ones), (3 * MIB, ones)], vec![MIB]),
            (&[(8192, ones), (MIB, ones), (2 * MIB, zeroes)], vec![4096, 8192, 2 * MIB, 3 * MIB]),
            (&[(4096, ones), (16384, zeroes), (MIB, ones), (3 * MIB, ones)], vec![16384]),
        ] {
            let list = checksum_list(&image(content), path, SIZE).unwrap();
            let same = matching_ranges(&image(&base), path, SIZE, &list).unwrap();
            let differs = |at: &u64| !same.iter().any(|part| part.contains(at));
            let found: Vec<_> = (0..SIZE / 4096).map(|block| block * 4096).filter(differs).collect();
            assert_eq!(found, expected, "{content:?}");
        }
    }

    #[test]
    fn sender_knows_checksums_of_fully_sent_chunks() {
        let (size_bytes, ones) = (4 << 30, &[1; 16384][..]);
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
        assert_eq!(
            sent.list()[..8],
            [16384, sent.key.seed(), UNKNOWN, expected[1], expected[2], 0, UNKNOWN, 0]
        );
        sent.update(StreamRecord::Start { round: 1, size_bytes: 2 * size_bytes });
        assert!(
            sent.sums.iter().all(|sum| *sum == UNKNOWN),
            "a new chunk size should invalidate all checksums"
        );
    }

    #[test]
    fn tolerates_malformed_lists() {
        let image = image(&[]);
        let same = |list: &[u64]| matching_ranges(&image, Path::new("image"), SIZE, list).unwrap().len();
        for (list, expected) in [
            (&[][..], 0),
            (&[0, 9, 0], 0),
            (&[5000, 9, 0], 0),
            (&[4096], 0),
            (&[4096, 9, 0, 7], 1),
            (&[1 << 63, 9, 0, 0, 0], 1),
            (&[MIB, 9, 0, 0, 0, 0, 0, 0], 4),
        ] {
            assert_eq!(same(list), expected, "{list:?}");
        }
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
