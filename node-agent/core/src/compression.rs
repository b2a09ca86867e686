//! Adaptive compression: compresses a stream only when that raises its throughput.
//!
//! Compression and sending are pipelined, so the slower stage sets the throughput:
//! `min(compressor, link / ratio)`. While compression is off, an occasional probe chunk is
//! compressed to keep the estimates current.

use std::time::Duration;

use crate::rate::rate;

/// While compression is off, one chunk in this many is still compressed, to measure whether
/// compression would pay off. That costs about 3 % of what compressing everything would.
const PROBE_EVERY: u32 = 32;
/// Minimum throughput with compression, in percent of the throughput without it, for a transfer to
/// use compression. The margin pays for the CPU time that compression takes from tasks.
const MIN_SPEEDUP_PERCENT: u64 = 125;

/// Whether a chunk of transferred data is sent raw or compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChunkEncoding {
    Raw,
    Compressed,
}

/// Decides whether to compress each chunk of a transfer, from the throughput measured on one
/// stream.
#[derive(Debug, Clone, Default)]
pub struct AdaptiveCompression {
    /// Network throughput in bytes per second, once measured.
    link: Option<u64>,
    /// Compressor throughput in input bytes per second, once measured.
    compressor: Option<u64>,
    /// Compressed size in permille of the original size.
    ratio_permille: u64,
    since_probe: u32,
    disabled: bool,
}

impl AdaptiveCompression {
    /// Disables compression, for streams that stay on this node.
    #[must_use]
    pub fn disabled() -> Self {
        Self { disabled: true, ..Self::default() }
    }

    /// Starts from a known network throughput in bytes per second, if there is one.
    #[must_use]
    pub fn with_link_rate(link: Option<u64>) -> Self {
        Self { link, ..Self::default() }
    }

    /// Records a sample of network throughput. The connection must have been busy for all of
    /// `took`.
    pub fn record_sent(&mut self, bytes: u64, took: Duration) {
        self.link = Some(mean(self.link, rate(bytes, took)));
    }

    /// Records the ratio and speed of compressing one chunk.
    pub fn record_compressed(&mut self, from_bytes: u64, to_bytes: u64, took: Duration) {
        let ratio = to_bytes.saturating_mul(1000) / from_bytes.max(1);
        self.ratio_permille = mean(self.compressor.map(|_| self.ratio_permille), ratio);
        self.compressor = Some(mean(self.compressor, rate(from_bytes, took)));
    }

    /// Decides whether to compress the next chunk of the stream.
    pub fn choose(&mut self) -> ChunkEncoding {
        if self.disabled {
            return ChunkEncoding::Raw;
        }

        let Some(link) = self.link else { return ChunkEncoding::Raw };
        if self.is_compression_faster(link) {
            return ChunkEncoding::Compressed;
        }

        self.since_probe += 1;
        if self.compressor.is_none() || self.since_probe >= PROBE_EVERY {
            self.since_probe = 0;
            return ChunkEncoding::Compressed;
        }

        ChunkEncoding::Raw
    }

    fn is_compression_faster(&self, link: u64) -> bool {
        let Some(compressor) = self.compressor else { return false };
        let through_link = link.saturating_mul(1000) / self.ratio_permille.max(1);
        compressor.min(through_link) >= link.saturating_mul(MIN_SPEEDUP_PERCENT) / 100
    }
}

fn mean(known: Option<u64>, sample: u64) -> u64 {
    known.map_or(sample, |known| known / 4 * 3 + sample / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const SECOND: Duration = Duration::from_secs(1);

    /// Checks the chosen encoding, given rates in MB/s and the compressed size `left` in permille.
    fn check(link: u64, compressor: u64, left: u64, expected: ChunkEncoding) {
        let mut choice = AdaptiveCompression::default();
        choice.record_sent(link * MB, SECOND);
        choice.record_compressed(compressor * MB, compressor * MB / 1000 * left, SECOND);
        assert_eq!(choice.choose(), expected, "{link} MB/s, {compressor} MB/s, {left} permille");
    }

    #[test]
    fn chooses_faster_encoding() {
        check(118, 500, 400, ChunkEncoding::Compressed);
        check(118, 500, 900, ChunkEncoding::Raw);
        check(1_000, 500, 100, ChunkEncoding::Raw);
        check(118, 130, 100, ChunkEncoding::Raw);
        check(10, 500, 700, ChunkEncoding::Compressed);
    }

    #[test]
    fn sends_raw_until_link_is_measured() {
        assert_eq!(AdaptiveCompression::default().choose(), ChunkEncoding::Raw);
    }

    #[test]
    fn probes_compression_periodically() {
        let mut choice = AdaptiveCompression::default();
        choice.record_sent(2_000 * MB, SECOND);
        let mut tried = 0;
        for _ in 0..10 * PROBE_EVERY {
            if choice.choose() == ChunkEncoding::Compressed {
                choice.record_compressed(MB, MB, Duration::from_millis(2));
                tried += 1;
            }
        }
        assert_eq!(tried, 10);
    }
}
