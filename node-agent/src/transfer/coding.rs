//! Encodes memory pages as migration messages, and decodes them.
//!
//! Messages are untrusted. The page runs (ranges of consecutive pages) must be valid user-space
//! addresses, the data must fill them exactly, and the checksum must match both.

use std::time::Instant;

use bytes::Bytes;
use dray_agent_core::compression::{AdaptiveCompression, ChunkEncoding};
use dray_migration::{PAGE_BYTES, Ranges, Span};
use dray_proto::internal::{Coding, MigratePages, PageRun};

use super::CHUNK_BYTES;

/// End of the user address space on x86-64 without five-level paging.
const ADDRESS_MAX: u64 = 1 << 47;
/// The fastest positive zstd compression level. Compression only pays while it is faster than the
/// link.
const ZSTD_LEVEL: i32 = 1;
/// Minimum data size for compression, in bytes. Less than a page would save too little to pay for
/// the call.
const COMPRESS_BYTES_MIN: usize = 4096;

/// A set of memory pages of one process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pages {
    /// The process number: container index and PID within the container.
    pub(crate) process: u32,
    /// The address ranges of the pages.
    pub(crate) ranges: Ranges,
    /// The page contents, in address order.
    pub(crate) data: Bytes,
}

/// Why a migration message that carries memory pages can't be decoded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CodingError {
    /// A range of memory pages is outside the user address space, is empty, or overlaps the
    /// previous range.
    #[error("invalid page range: {count} pages at page number {first:#x}")]
    Address {
        /// Page number (virtual address divided by the page size) at which the invalid range
        /// starts.
        first: u64,
        count: u32,
    },
    /// A migration message has more memory pages than the protocol allows.
    #[error("page message of {bytes} bytes is too large")]
    TooLarge { bytes: u64 },
    /// The length of a message's data doesn't match the size of the page ranges that it lists.
    #[error("page data length mismatch: got {got} bytes, expected {wanted}")]
    Length { got: usize, wanted: u64 },
    #[error("unsupported page encoding ({0})")]
    Unknown(i32),
    #[error("failed to decompress pages")]
    Decompress(#[source] std::io::Error),
    /// The contents or the addresses of the memory pages were corrupted in transit.
    #[error("checksum mismatch in pages of process {process}")]
    Checksum { process: u32 },
}

/// Encodes memory pages as a migration message, compressing the data if that speeds up the
/// transfer.
pub(crate) fn encode(pages: Pages, choice: &mut AdaptiveCompression) -> MigratePages {
    let data = pages.data.clone();
    let message = pack(pages, choice);
    MigratePages { checksum: checksum(message.process, &message.runs, &data), ..message }
}

/// Like [`encode`], but without a checksum.
pub(super) fn pack(pages: Pages, choice: &mut AdaptiveCompression) -> MigratePages {
    let (coding, data) = maybe_compress(pages.data, choice);
    MigratePages {
        process: pages.process,
        runs: runs(&pages.ranges),
        data,
        coding: coding.into(),
        checksum: 0,
    }
}

/// Compresses data if that speeds up the transfer. Short data is left uncompressed, because it
/// would be a poor sample of compression performance.
pub(super) fn maybe_compress(data: Bytes, choice: &mut AdaptiveCompression) -> (Coding, Bytes) {
    if data.len() < COMPRESS_BYTES_MIN {
        return (Coding::Unspecified, data);
    }

    let packed = match choice.choose() {
        ChunkEncoding::Raw => None,
        ChunkEncoding::Compressed => compress(&data, choice),
    };
    packed.map_or((Coding::Unspecified, data), |packed| (Coding::Zstd, packed))
}

/// Compresses data. Returns `None` if the result is not smaller.
fn compress(data: &Bytes, choice: &mut AdaptiveCompression) -> Option<Bytes> {
    let started = Instant::now();
    let packed = zstd::bulk::compress(data, ZSTD_LEVEL).ok()?;
    choice.record_compressed(data.len() as u64, packed.len() as u64, started.elapsed());
    (packed.len() < data.len()).then(|| packed.into())
}

/// Decodes and validates the memory pages in a migration message.
pub(crate) fn decode(message: MigratePages) -> Result<Pages, CodingError> {
    let pages = unpack(&message)?;
    let MigratePages { process, runs, checksum: expected, .. } = message;
    if checksum(process, &runs, &pages.data) != expected {
        return Err(CodingError::Checksum { process });
    }
    Ok(pages)
}

/// Reverses [`pack`].
pub(super) fn unpack(message: &MigratePages) -> Result<Pages, CodingError> {
    let ranges = ranges_of_runs(&message.runs)?;
    let wanted = ranges.bytes();
    let limit = usize::try_from(wanted).ok().filter(|bytes| *bytes <= CHUNK_BYTES);
    let limit = limit.ok_or(CodingError::TooLarge { bytes: wanted })?;
    let data = decompress(message.coding, message.data.clone(), limit)?;
    if data.len() != limit {
        return Err(CodingError::Length { got: data.len(), wanted });
    }
    Ok(Pages { process: message.process, ranges, data })
}

/// Reverses [`maybe_compress`]. Fails if the decompressed data exceeds `most` bytes.
pub(crate) fn decompress(coding: i32, data: Bytes, most: usize) -> Result<Bytes, CodingError> {
    match Coding::try_from(coding) {
        Ok(Coding::Unspecified) => Ok(data),
        Ok(Coding::Zstd) => {
            Ok(zstd::bulk::decompress(&data, most).map_err(CodingError::Decompress)?.into())
        }
        Err(_) => Err(CodingError::Unknown(coding)),
    }
}

/// Converts address ranges to the form used in migration messages: runs of consecutive pages, each
/// with a first page number and a count.
pub(crate) fn runs(ranges: &Ranges) -> Vec<PageRun> {
    // A run's page count is 32 bits, which covers 16 TiB.
    let most = u64::from(u32::MAX);
    let parts = ranges.iter().flat_map(|span| {
        let first = span.start / PAGE_BYTES;
        let end = span.end / PAGE_BYTES;
        (0..(end - first).div_ceil(most)).map(move |part| {
            let begins = first + part * most;
            PageRun { first: begins, count: u32::try_from(end - begins).unwrap_or(u32::MAX) }
        })
    });
    parts.collect()
}

/// Converts a migration message's page runs (first page number and count) to address ranges,
/// checking that they are valid user-space addresses in ascending order.
pub(crate) fn ranges_of_runs(runs: &[PageRun]) -> Result<Ranges, CodingError> {
    let mut ranges = Ranges::new();
    let mut from = 0;
    for run in runs {
        let end =
            run.first.checked_add(run.count.into()).filter(|end| *end <= ADDRESS_MAX / PAGE_BYTES);
        let end = end.filter(|end| run.first >= from && run.first < *end);
        let end = end.ok_or(CodingError::Address { first: run.first, count: run.count })?;
        ranges.insert(Span { start: run.first * PAGE_BYTES, end: end * PAGE_BYTES });
        from = end;
    }
    Ok(ranges)
}

fn checksum(process: u32, runs: &[PageRun], data: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&process.to_le_bytes());
    for run in runs {
        hasher.update(&run.first.to_le_bytes());
        hasher.update(&run.count.to_le_bytes());
    }

    hasher.update(data);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn sample(fill: impl Fn(usize) -> u8) -> Pages {
        let spans = [Span::new(0x1000, 0x3000), Span::new(0x7fff_ffff_e000, 0x7fff_ffff_f000)];
        Pages {
            process: 7,
            ranges: spans.into_iter().collect(),
            data: (0..3 * 4096).map(fill).collect::<Vec<_>>().into(),
        }
    }

    /// Returns the compression policy for a link so slow that everything is compressed.
    fn slow() -> AdaptiveCompression {
        let mut choice = AdaptiveCompression::default();
        choice.record_sent(1000, Duration::from_secs(1));
        choice
    }

    #[test]
    fn pages_round_trip_in_both_codings() {
        let noise = |i: usize| (i.wrapping_mul(2_654_435_761) >> 13).to_le_bytes()[0];
        for (pages, mut choice, coding) in [
            (sample(|_| 1), AdaptiveCompression::default(), Coding::Unspecified),
            (sample(|_| 1), slow(), Coding::Zstd),
            (sample(noise), slow(), Coding::Zstd),
        ] {
            let message = encode(pages.clone(), &mut choice);
            assert_eq!(message.coding(), coding);
            assert_eq!(decode(message).unwrap(), pages);
        }
    }

    #[test]
    fn incompressible_data_is_sent_raw() {
        let mut state = 1_u64;
        let noise: Vec<u8> = std::iter::repeat_with(|| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            state.to_be_bytes()[0]
        })
        .take(3 * 4096)
        .collect();
        assert_eq!(encode(sample(|i| noise[i]), &mut slow()).coding(), Coding::Unspecified);
    }

    #[track_caller]
    fn check(corrupt: impl FnOnce(&mut MigratePages), expected: &str) {
        let mut message =
            encode(sample(|i| i.to_le_bytes()[0]), &mut AdaptiveCompression::default());
        corrupt(&mut message);
        let error = decode(message).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn corrupt_or_forged_message_is_rejected() {
        check(|m| m.data = m.data.slice(1..), "got 12287 bytes, expected 12288");
        check(
            |m| m.data = m.data.iter().map(|byte| byte ^ 4).collect::<Vec<_>>().into(),
            "checksum",
        );
        check(|m| m.runs[0].first = 9, "checksum");
        check(|m| m.process = 8, "checksum");
        check(|m| m.coding = 9, "(9)");
        check(|m| m.coding = Coding::Zstd.into(), "decompress");
        check(|m| m.runs[1].first = u64::MAX, "invalid page range");
        check(|m| m.runs[1].first = 1 << 35, "invalid page range");
        check(|m| m.runs.swap(0, 1), "invalid page range");
        check(|m| m.runs[0].count = 0, "invalid page range");

        check(|m| m.runs[0].count = 257, "too large");
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        let mut message = encode(sample(|_| 1), &mut AdaptiveCompression::default());
        message.data = zstd::bulk::compress(&vec![0; 64 << 20], 1).unwrap().into();
        message.coding = Coding::Zstd.into();
        assert!(decode(message).is_err());
    }

    #[test]
    fn page_runs_round_trip() {
        let some: Ranges =
            [Span::new(0x1000, 0x2000), Span::new(0x4000, 0x1_0000)].into_iter().collect();
        assert_eq!(ranges_of_runs(&runs(&some)).unwrap(), some);
        // More pages than fit in one run's count.
        let whole: Ranges = [Span::new(0, ADDRESS_MAX)].into_iter().collect();
        assert_eq!(ranges_of_runs(&runs(&whole)).unwrap(), whole);
        assert_eq!(runs(&whole).len(), 9);
    }
}
