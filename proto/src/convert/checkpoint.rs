//! Converts checkpoints for the public API.

use dray_model::checkpoint::{CheckpointFile, CheckpointStats};

use crate::time::{from_ms, from_us};
use crate::v1 as wire;

impl From<CheckpointFile> for wire::CheckpointFile {
    fn from(CheckpointFile { digest, size_bytes, at_ms }: CheckpointFile) -> Self {
        wire::CheckpointFile { digest, size_bytes, at: from_ms(at_ms) }
    }
}

impl From<CheckpointStats> for wire::CheckpointStats {
    fn from(stats: CheckpointStats) -> Self {
        wire::CheckpointStats {
            memory_bytes: stats.memory_bytes,
            content_bytes: stats.content_bytes,
            freeze: from_us(stats.freeze_us),
            duration: from_us(stats.took_us),
            had_locks: stats.had_locks,
        }
    }
}
