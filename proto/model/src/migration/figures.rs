//! What a migration costs: while it goes on, and in the end.

use super::Side;
use serde::{Deserialize, Serialize};

/// What was measured. Written by the agents, a part by each side.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    /// What each side did, in order.
    pub steps: Vec<Step>,
    /// The rounds in which memory went over while the task ran.
    pub rounds: Vec<Round>,
    /// What went from source to target.
    pub bytes: Bytes,
    /// How many of these bytes went while the task was frozen.
    pub frozen_bytes: u64,
    /// The task's memory when it was frozen, in bytes.
    pub memory_bytes: u64,
    /// From the freeze on the source to the resume on the target, in µs.
    pub freeze_us: u64,
    /// How much of its processor time was taken from the task at most so that
    /// it would converge, in percent.
    pub throttle_percent: u32,
}

/// Bytes sent from source to target, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bytes {
    /// Pages of memory that we carry.
    pub memory: u64,
    /// Files of the container and its tmpfs mounts.
    pub files: u64,
    /// What CRIU wrote.
    pub checkpoint: u64,
}

impl Bytes {
    /// All kinds together.
    pub fn total(self) -> u64 {
        self.memory.saturating_add(self.files).saturating_add(self.checkpoint)
    }

    /// Of each kind the larger one.
    #[must_use]
    pub fn max(self, other: Bytes) -> Bytes {
        Bytes {
            memory: self.memory.max(other.memory),
            files: self.files.max(other.files),
            checkpoint: self.checkpoint.max(other.checkpoint),
        }
    }
}

/// One timed piece of work.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Who did it.
    pub side: Side,
    /// What.
    pub name: String,
    /// When it began, in Unix µs on that node's clock.
    pub began_us: u64,
    /// How long it took, in µs.
    pub took_us: u64,
}

/// One round of copying while the task runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// Counts from one.
    pub number: u32,
    /// Bytes that it sent.
    pub sent_bytes: u64,
    /// Bytes that the task had changed again by its end.
    pub dirty_bytes: u64,
    /// How long it took, in µs.
    pub took_us: u64,
}

/// How a transfer goes, now. It is never replicated: an agent tells it to the
/// leader, which keeps the last in memory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The round under way; counts from one.
    pub round: u32,
    /// What was sent so far.
    pub sent: Bytes,
    /// What is still to be sent, as far as is known.
    pub remaining_bytes: u64,
    /// How fast the task changes its memory and files.
    pub dirty_bytes_per_s: u64,
    /// How fast bytes go over.
    pub bandwidth_bytes_per_s: u64,
    /// How long the freeze would be, in µs; zero while it isn't known.
    pub estimated_freeze_us: u64,
    /// What of that would be for sending memory, in µs.
    pub estimated_memory_us: u64,
    /// What of that would be for finding, reading and sending files, in µs.
    pub estimated_files_us: u64,
    /// How much of its processor time is taken from the task, in percent.
    pub throttle_percent: u32,
}

impl Figures {
    /// Drops what is more than any move has, so that a node can't fill the replicated state with figures.
    pub fn bound(&mut self) {
        const STEPS_MAX: usize = 256;
        const STEP_NAME_BYTES_MAX: usize = 128;
        const ROUNDS_MAX: usize = 2048;
        self.steps.truncate(STEPS_MAX);
        self.steps.iter_mut().for_each(|step| crate::event::shorten(&mut step.name, STEP_NAME_BYTES_MAX));
        self.rounds.truncate(ROUNDS_MAX);
    }

    /// Takes in what one side measured. Reports may come twice; says whether
    /// this one brought anything new.
    pub fn merge(&mut self, other: &Figures) -> bool {
        let old = self.clone();
        for step in other.steps.iter().filter(|step| !old.steps.contains(step)) {
            self.steps.push(step.clone());
        }
        for round in other.rounds.iter().filter(|round| !old.rounds.contains(round)) {
            self.rounds.push(*round);
        }
        self.bytes = self.bytes.max(other.bytes);
        self.frozen_bytes = self.frozen_bytes.max(other.frozen_bytes);
        self.memory_bytes = self.memory_bytes.max(other.memory_bytes);
        self.freeze_us = self.freeze_us.max(other.freeze_us);
        self.throttle_percent = self.throttle_percent.max(other.throttle_percent);
        *self != old
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_twice_counts_once() {
        let step = Step { side: Side::Source, name: "dump".into(), began_us: 5, took_us: 7 };
        let round = Round { number: 1, sent_bytes: 4096, dirty_bytes: 0, took_us: 3 };
        let part = Figures {
            steps: vec![step],
            rounds: vec![round],
            bytes: Bytes { memory: 4096, ..Bytes::default() },
            ..Figures::default()
        };
        let mut all = Figures::default();
        assert!(all.merge(&part));
        assert!(!all.merge(&part));
        assert_eq!(all, part);
        assert!(all.merge(&Figures { freeze_us: 9, ..Figures::default() }));
        assert_eq!((all.bytes.total(), all.freeze_us), (4096, 9));
    }
}
