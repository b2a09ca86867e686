//! The cluster version ("level"): which rules a cluster follows during a rolling upgrade.
//!
//! Every scheduler applies every log entry and must reach the same state, whatever its release. So the meaning of an entry
//! depends only on the level in the replicated state. The leader raises the level, with a log entry, once every scheduler and
//! every agent supports the next one. From then on, older schedulers and agents are refused.
//!
//! Until Dray 1.0 there is one level, and formats change freely. [`Level::TEST_NEXT`] keeps the mechanism tested.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of a set of rules. A higher one includes all lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(u32);

impl Level {
    /// The level at which every cluster starts.
    pub const FIRST: Level = Level(1);
    /// The highest level that this release supports.
    pub const LATEST: Level = Level::FIRST;
    /// A next level that exists only in tests. It adds [`Op::TestNextLevel`] and nothing else.
    pub const TEST_NEXT: Level = Level::LATEST.next();

    /// The level with a number, as another process gives it.
    pub fn of_number(number: u32) -> Level {
        Level(number)
    }

    /// As a number, for the wire and for people.
    pub fn number(self) -> u32 {
        self.0
    }

    /// The next level.
    #[must_use]
    pub const fn next(self) -> Level {
        Level(self.0 + 1)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}
