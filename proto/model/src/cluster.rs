//! The identity of a cluster, and positions in its Raft log.
//!
//! Every assignment (a node's desired state) carries the log position that it was computed from. An
//! agent persists the latest one and presents it in every handshake, so that it never obeys another
//! cluster, or a log that was restored from an old backup.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Uniquely identifies a cluster. Chosen at bootstrap, and never changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Identifies one entry in the Raft log of one cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPosition {
    pub cluster: ClusterId,
    /// The Raft log's generation. Starts at 1, and is incremented whenever an operator accepts a
    /// log that has lost entries.
    pub generation: u64,
    /// A random number that identifies the leader and term that wrote the Raft log entry. Term and
    /// index are not enough, because a log that was restored from a backup reuses both for
    /// different entries.
    pub leadership: u64,
    /// The entry's Raft index.
    pub index: u64,
}

/// Why a node's agent must not obey a scheduler: the scheduler's Raft log is from another cluster,
/// or older than what the node has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LogMismatch {
    /// The node and the scheduler belong to different clusters.
    #[error("the node belongs to cluster {node}, but the scheduler belongs to cluster {scheduler}")]
    OtherCluster {
        /// The node's cluster.
        node: ClusterId,
        /// The scheduler's cluster.
        scheduler: ClusterId,
    },
    /// The scheduler has no Raft log at all, because its data directory is empty.
    #[error("the node belongs to cluster {node}, but the scheduler's data directory is empty")]
    EmptyScheduler {
        /// The node's cluster.
        node: ClusterId,
    },
    /// The scheduler's Raft log lacks an entry that the node has acted on.
    #[error(
        "the node has seen entry {} of generation {}, which the scheduler's log lacks",
        .seen.index,
        .seen.generation
    )]
    Behind {
        /// The latest Raft log position that the node has seen.
        seen: LogPosition,
    },
}

impl LogPosition {
    /// Checks that this Raft log position is in the same cluster as `seen`, and not before it. Only
    /// a scheduler can check that its log really contains `seen`.
    ///
    /// # Errors
    /// Fails if an agent that has seen `seen` must not obey a scheduler at this position.
    pub fn check_follows(&self, seen: &LogPosition) -> Result<(), LogMismatch> {
        if self.cluster != seen.cluster {
            return Err(LogMismatch::OtherCluster { node: seen.cluster, scheduler: self.cluster });
        }
        if self.rank() < seen.rank() { Err(LogMismatch::Behind { seen: *seen }) } else { Ok(()) }
    }

    /// The latest of the given Raft log positions, which must all belong to one cluster.
    pub fn latest(positions: impl IntoIterator<Item = Option<LogPosition>>) -> Option<LogPosition> {
        positions.into_iter().flatten().max_by_key(LogPosition::rank)
    }

    /// Orders the positions of one cluster by age.
    pub fn rank(&self) -> (u64, u64) {
        (self.generation, self.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_follows_rejects_older_or_foreign_log() {
        let at = |cluster, generation, index| LogPosition {
            cluster: ClusterId(cluster),
            generation,
            leadership: 7,
            index,
        };
        let seen = at(1, 2, 50);

        let other = LogMismatch::OtherCluster { node: ClusterId(1), scheduler: ClusterId(9) };
        for (scheduler, verdict) in [
            (at(1, 2, 50), Ok(())),
            (at(1, 2, 51), Ok(())),
            (at(1, 3, 10), Ok(())),
            (at(1, 2, 49), Err(LogMismatch::Behind { seen })),
            (at(1, 1, 99), Err(LogMismatch::Behind { seen })),
            (at(9, 2, 50), Err(other)),
        ] {
            assert_eq!(scheduler.check_follows(&seen), verdict, "{scheduler:?}");
        }
    }
}
