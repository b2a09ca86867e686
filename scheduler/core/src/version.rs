//! The cluster version, which selects the rules that a cluster follows during a rolling upgrade.
//!
//! Every scheduler applies every log entry and must reach the same state, regardless of its
//! release. So the meaning of an entry depends only on the cluster version in the replicated state.
//! The leader raises the version with a log entry once all schedulers and agents support the next
//! one. From then on, older schedulers and agents are refused.
//!
//! Every addition to a stored or sent type needs a new version (see `tests/formats`).
//! [`ClusterVersion::TEST_NEXT`] keeps the mechanism tested.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The cluster version: the version of the rules by which all schedulers apply Raft log entries. A
/// higher version includes everything in lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterVersion(u32);

impl ClusterVersion {
    /// The cluster version of release 1.0.
    pub const FIRST: ClusterVersion = ClusterVersion(1);
    /// The cluster version of release 1.1.
    pub const V2: ClusterVersion = ClusterVersion(2);
    /// The highest cluster version that this release supports. A new cluster starts at it.
    pub const LATEST: ClusterVersion = ClusterVersion::V2;
    /// A future cluster version that exists only in tests. It adds only `Op::TestNextVersion`.
    pub const TEST_NEXT: ClusterVersion = ClusterVersion::LATEST.next();

    /// Creates a cluster version from a number received from another process.
    pub fn from_number(number: u32) -> ClusterVersion {
        ClusterVersion(number)
    }

    /// The cluster version as a number, for the wire and for display.
    pub fn number(self) -> u32 {
        self.0
    }

    #[must_use]
    pub const fn next(self) -> ClusterVersion {
        ClusterVersion(self.0 + 1)
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
