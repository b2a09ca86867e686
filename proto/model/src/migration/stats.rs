//! Live progress and final statistics of a migration.

use serde::{Deserialize, Serialize};

use super::Side;
use crate::spec::MigrationEngine;

/// Statistics of a migration. The source's and the target's agent each report a part.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStats {
    /// The timed steps of the migration's source and target, in order.
    pub steps: Vec<MigrationStep>,
    pub rounds: Vec<PreCopyRound>,
    /// Bytes sent from source to target.
    pub bytes: TransferBytes,
    /// How much of `bytes.files` was blocks of volumes.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub volume_bytes: u64,
    /// How much of `bytes` was sent while the task was frozen.
    pub frozen_bytes: u64,
    /// Whether the task's files got other device or inode numbers on the target.
    pub files_renumbered: bool,
    /// The engine that the source has used, once it has sent everything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "crate::variants::known_option")]
    pub engine: Option<MigrationEngine>,
    /// Why the engine `auto` has chosen CRIU.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub engine_reason: String,
    /// The task's memory when it was frozen, in bytes.
    pub memory_bytes: u64,
    /// Freeze time: from the freeze on the source to the resume on the target, in µs.
    pub freeze_us: u64,
    /// Peak CPU throttling applied to the task to make pre-copy converge, in percent.
    pub throttle_percent: u32,
}

/// Bytes that a migration has sent from source to target, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferBytes {
    /// Bytes of memory pages that Dray copies itself, outside of the CRIU images.
    pub memory: u64,
    /// Bytes of the container's files, including its tmpfs mounts and volumes.
    pub files: u64,
    /// Bytes of CRIU images.
    pub checkpoint: u64,
}

impl TransferBytes {
    /// Total bytes of memory, files and CRIU images.
    pub fn total(self) -> u64 {
        self.memory.saturating_add(self.files).saturating_add(self.checkpoint)
    }

    /// The field-wise maximum of two byte counts.
    #[must_use]
    pub fn max(self, other: TransferBytes) -> TransferBytes {
        TransferBytes {
            memory: self.memory.max(other.memory),
            files: self.files.max(other.files),
            checkpoint: self.checkpoint.max(other.checkpoint),
        }
    }
}

/// One timed step of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationStep {
    /// Whether the migration's source or its target performed the step.
    pub side: Side,
    pub name: String,
    /// When this step of the migration started, in Unix µs on the node's clock.
    pub started_us: u64,
    /// Duration of this step of the migration, in µs.
    pub took_us: u64,
}

/// Statistics of one pre-copy round.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreCopyRound {
    /// The pre-copy round's number, starting at 1.
    pub number: u32,
    pub sent_bytes: u64,
    /// Bytes that the task had dirtied again by the end of the pre-copy round.
    pub dirty_bytes: u64,
    /// Duration of the pre-copy round, in µs.
    pub took_us: u64,
}

/// The live progress of a migration's data transfer. It is not written to the Raft log: the source
/// reports it to the leader, which keeps the latest value in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferStatus {
    /// The current pre-copy round, starting at 1.
    pub round: u32,
    /// Bytes that the migration has sent so far.
    pub sent: TransferBytes,
    /// Bytes of volumes that have been compared with copies on the target.
    pub compared_bytes: u64,
    /// Bytes that the migration is known to have left to send.
    pub remaining_bytes: u64,
    /// The rate at which the task dirties its memory and files.
    pub dirty_bytes_per_s: u64,
    /// The measured transfer rate.
    pub bandwidth_bytes_per_s: u64,
    /// Estimated freeze time, in µs. Zero until an estimate is available.
    pub estimated_freeze_us: u64,
    /// The part of the estimated freeze time for sending memory, in µs.
    pub estimated_memory_us: u64,
    /// The part of the estimated freeze time for finding, reading and sending files, in µs.
    pub estimated_files_us: u64,
    /// Current CPU throttling of the task, in percent.
    pub throttle_percent: u32,
    /// The transient blockers that postpone the freeze, for people. Empty if there are none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub waiting_for: String,
}

impl MigrationStats {
    /// Truncates the statistics to sizes that no real migration exceeds, so that a node can't bloat
    /// the replicated state.
    pub fn bound(&mut self) {
        /// Bounds what a node can add to the replicated state. Far more steps than a migration has.
        const STEPS_MAX: usize = 256;
        /// Far longer than the names that an agent uses.
        const STEP_NAME_BYTES_MAX: usize = 128;
        /// Bounds what a node can add to the replicated state. Far more rounds than a converging
        /// migration takes.
        const ROUNDS_MAX: usize = 2048;
        /// Fits a few sentences.
        const REASON_BYTES_MAX: usize = 512;

        self.steps.truncate(STEPS_MAX);
        for step in self.steps.iter_mut() {
            crate::event::shorten(&mut step.name, STEP_NAME_BYTES_MAX);
        }

        self.rounds.truncate(ROUNDS_MAX);
        crate::event::shorten(&mut self.engine_reason, REASON_BYTES_MAX);
    }

    /// Merges the statistics that a migration's source or target reported into these, ignoring
    /// duplicates. Returns whether anything changed.
    pub fn merge(&mut self, other: &MigrationStats) -> bool {
        let old = self.clone();
        for step in other.steps.iter().filter(|step| !old.steps.contains(step)) {
            self.steps.push(step.clone());
        }

        for round in other.rounds.iter().filter(|round| !old.rounds.contains(round)) {
            self.rounds.push(*round);
        }

        // Taking the maximum makes a repeated report harmless, as well as a side that reports zero
        // for what it doesn't measure.
        self.bytes = self.bytes.max(other.bytes);
        self.volume_bytes = self.volume_bytes.max(other.volume_bytes);
        self.frozen_bytes = self.frozen_bytes.max(other.frozen_bytes);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.freeze_us = self.freeze_us.max(other.freeze_us);
        self.throttle_percent = self.throttle_percent.max(other.throttle_percent);
        self.files_renumbered |= other.files_renumbered;

        if other.engine.is_some() {
            self.engine = other.engine;
            self.engine_reason.clone_from(&other.engine_reason);
        }

        *self != old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_is_idempotent() {
        let step =
            MigrationStep { side: Side::Source, name: "dump".into(), started_us: 5, took_us: 7 };
        let round = PreCopyRound { number: 1, sent_bytes: 4096, dirty_bytes: 0, took_us: 3 };
        let part = MigrationStats {
            steps: vec![step],
            rounds: vec![round],
            bytes: TransferBytes { memory: 4096, ..TransferBytes::default() },
            ..MigrationStats::default()
        };

        let mut all = MigrationStats::default();
        assert!(all.merge(&part));
        assert!(!all.merge(&part));
        assert_eq!(all, part);
        assert!(all.merge(&MigrationStats { freeze_us: 9, ..MigrationStats::default() }));

        assert_eq!((all.bytes.total(), all.freeze_us), (4096, 9));
    }
}
