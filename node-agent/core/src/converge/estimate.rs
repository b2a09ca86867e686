//! Estimates the freeze time, if the task were frozen now, from the pre-copy measurements.
//!
//! ```text
//! fixed + memory (bytes / bandwidth) + files (scan + read / read rate + send / bandwidth)
//! ```

use std::time::Duration;

use crate::rate::{rate, transfer_time};

/// Rate of reading and comparing files assumed until the first measurement, in bytes per second. A
/// guess for files in the page cache.
const ASSUMED_READ_RATE: u64 = 1_000_000_000;

/// Minimum size of a meaningful throughput sample. About a millisecond at `ASSUMED_BANDWIDTH`. In a
/// smaller one, fixed costs dominate.
const SAMPLE_BYTES_MIN: u64 = 128 << 10;

/// Measurements from the latest pre-copy round and the scan for changed memory and files after it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundMeasurement {
    /// Time since pre-copy started.
    pub elapsed: Duration,
    /// Dirty memory that the latest scan found and that has not been sent yet.
    pub memory_bytes: u64,
    /// Changed files that the latest scan found and that have not been sent yet.
    pub files: FileMeasurement,
    /// Length of the interval in which the task changed the memory and files still to send. Zero
    /// before the first pre-copy round.
    pub dirtied_in: Duration,
    /// Bytes of the latest pre-copy round that the target node acknowledged, before compression.
    pub sent_bytes: u64,
    /// Size of `sent_bytes` on the wire, after compression.
    pub link_bytes: u64,
    /// Time until the migration's target node had acknowledged `sent_bytes`.
    pub sent_in: Duration,
    /// The dirty memory that a complete round of a pre-restore has just dealt with, or else zero.
    /// Unlike `sent_bytes`, it includes the pages that were written but haven't changed.
    pub cleaned_bytes: u64,
    /// Fixed freeze overhead: the freeze time apart from sending the remaining data.
    pub fixed: Duration,
}

/// The file-related measurements of a pre-copy round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileMeasurement {
    /// Bytes to read because their files changed or may have changed.
    pub read_bytes: u64,
    /// Estimated part of `read_bytes` that must be sent.
    pub send_bytes: u64,
    /// Time taken to scan for changed files.
    pub scan_time: Duration,
    /// Bytes of files that the latest pre-copy round read.
    pub last_read_bytes: u64,
    /// Time that the latest pre-copy round spent reading files, excluding sending.
    pub last_read_time: Duration,
}

impl RoundMeasurement {
    /// Total bytes of memory and files still to send.
    pub(super) fn pending_bytes(&self) -> u64 {
        self.memory_bytes.saturating_add(self.files.send_bytes)
    }

    /// Returns how long the dirty memory takes at most, judging by the latest round as a whole.
    fn memory_time_max(&self) -> Duration {
        if self.cleaned_bytes == 0 {
            return Duration::MAX;
        }
        transfer_time(self.memory_bytes, rate(self.cleaned_bytes, self.sent_in)).max(self.sent_in)
    }
}

/// Predicted freeze time and the rates that the prediction is based on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FreezeEstimate {
    /// Total freeze time if the task were frozen now.
    pub freeze: Duration,
    /// Part of a migration's freeze time that is independent of how much data is left to send.
    pub fixed: Duration,
    /// Part of the freeze time spent sending memory.
    pub memory: Duration,
    /// Part of the freeze time spent finding, reading and sending changed files.
    pub files: Duration,
    /// Send rate in bytes per second.
    pub bandwidth: u64,
    /// Rate of reading and comparing files, in bytes per second.
    pub read_rate: u64,
    /// Rate at which the task dirties memory and files, in bytes per second.
    pub dirty_rate: u64,
    /// The task's CPU quota, in permille of its unthrottled usage.
    pub throttle_permille: u32,
}

impl FreezeEstimate {
    /// The time to send the remaining data: the part of the freeze time that more pre-copy rounds
    /// can reduce.
    pub(super) fn send_time(&self) -> Duration {
        self.memory.saturating_add(self.files)
    }

    /// Whether files account for more of the freeze time than memory.
    pub(super) fn is_mostly_files(&self) -> bool {
        self.files > self.memory
    }
}

/// Running estimates of the send and file read rates, in bytes per second.
#[derive(Debug, Clone)]
pub(super) struct Rates {
    pub(super) bandwidth: u64,
    read_rate: u64,
    /// Uncompressed bytes per 1000 bytes on the wire.
    compression_permille: u64,
}

impl Rates {
    pub(super) fn new(bandwidth: u64) -> Rates {
        Rates {
            bandwidth: bandwidth.max(1),
            read_rate: ASSUMED_READ_RATE,
            compression_permille: 1000,
        }
    }

    /// Averages the latest pre-copy round's measurements into the bandwidth and file read rate
    /// estimates. A round that mostly read files gives only a lower bound on the bandwidth.
    pub(super) fn update(&mut self, measured: &RoundMeasurement) {
        let files = &measured.files;
        if files.last_read_bytes >= SAMPLE_BYTES_MIN {
            self.read_rate =
                mean(self.read_rate, rate(files.last_read_bytes, files.last_read_time));
        }

        if measured.sent_bytes < SAMPLE_BYTES_MIN {
            return;
        }

        let packed = measured.sent_bytes.saturating_mul(1000) / measured.link_bytes.max(1);
        self.compression_permille = packed.max(1000);
        let sample = rate(measured.sent_bytes, measured.sent_in);
        if sample > self.bandwidth || files.last_read_time < measured.sent_in / 4 {
            self.bandwidth = mean(self.bandwidth, sample);
        }
    }

    /// Returns the bandwidth in uncompressed bytes per second, given a `limit` on the rate on the
    /// wire.
    pub(super) fn limited_bandwidth(&self, limit: Option<u64>) -> u64 {
        let limit = limit.map(|limit| limit.saturating_mul(self.compression_permille) / 1000);
        limit.map_or(self.bandwidth, |limit| self.bandwidth.min(limit)).max(1)
    }

    /// Estimates the freeze time at a send rate of at most `limit` bytes per second.
    pub(super) fn estimate(
        &self,
        measured: &RoundMeasurement,
        limit: Option<u64>,
    ) -> FreezeEstimate {
        let bandwidth = self.limited_bandwidth(limit);
        let files = &measured.files;
        // Dirty memory can take less time than the bandwidth suggests, because a page that was
        // written but hasn't changed isn't sent. So cap the time at what the latest round's pace
        // implies.
        let memory_time =
            transfer_time(measured.memory_bytes, bandwidth).min(measured.memory_time_max());
        let files_time = files
            .scan_time
            .saturating_add(transfer_time(files.read_bytes, self.read_rate))
            .saturating_add(transfer_time(files.send_bytes, bandwidth));

        let is_first_round = measured.dirtied_in.is_zero();
        FreezeEstimate {
            freeze: measured.fixed.saturating_add(memory_time).saturating_add(files_time),
            fixed: measured.fixed,
            memory: memory_time,
            files: files_time,
            bandwidth,
            read_rate: self.read_rate,
            dirty_rate: if is_first_round {
                0
            } else {
                rate(measured.pending_bytes(), measured.dirtied_in)
            },
            // Unthrottled. The controller fills in the actual quota.
            throttle_permille: 1000,
        }
    }
}

fn mean(before: u64, sample: u64) -> u64 {
    (before / 2).saturating_add(sample / 2).max(1)
}
