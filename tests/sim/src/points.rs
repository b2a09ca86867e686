//! The agents' migration failpoints, and the faults injected at them.
//!
//! The failpoints have the same names as in the real agent (`tests/e2e/src/faults.rs`). Each run arms a few
//! injections, which pair a failpoint with a fault action. The seed selects them in rotation, so any range of
//! seeds arms all pairs about equally often.

use std::fmt;
use std::ops::Range;

/// A named point in a migration at which a fault can be injected into an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Point {
    /// On the target, before it reports `Prepared`.
    TargetPrepared,
    /// On the source, before any memory is copied.
    SourcePreCopy,
    /// On the target, after the first pages arrive and before they are stored.
    TargetReceivingPages,
    /// On the source, after throttling the task and before the next pre-copy round.
    SourceThrottled,
    /// On the source, just before freezing the task.
    SourceConverged,
    /// On the source, after the freeze and before the dump.
    SourceDumping,
    /// On the source, after the dump and before any of it is sent.
    SourceFrozen,
    /// On the source, when the dump is partly sent.
    SourceSending,
    /// On the target, after all data has arrived and before it is acknowledged.
    TargetSealed,
    /// On the source, after the target has acknowledged all data.
    SourceSent,
    /// On the target, after all data has arrived and before the restore.
    TargetReceived,
    /// On the target, halfway through the restore.
    TargetJoining,
    /// On the target, after the restore and before reporting it.
    TargetRestored,
    /// On the source, just before thawing the task.
    SourceThawing,
    /// On the target, just before removing the leftovers of an aborted migration.
    TargetRemoving,
    /// On the target, after the commit and before the task resumes.
    TargetCommitted,
    /// On the target, after the task resumes and before reporting it.
    TargetFilling,
    /// On the source, after the commit and before killing the frozen processes.
    SourceCommitted,
}

impl Point {
    /// All failpoints, in the order in which a migration reaches them.
    pub const ALL: [Point; 18] = [
        Point::TargetPrepared,
        Point::SourcePreCopy,
        Point::TargetReceivingPages,
        Point::SourceThrottled,
        Point::SourceConverged,
        Point::SourceDumping,
        Point::SourceFrozen,
        Point::SourceSending,
        Point::TargetSealed,
        Point::SourceSent,
        Point::TargetReceived,
        Point::TargetJoining,
        Point::TargetRestored,
        Point::SourceThawing,
        Point::TargetRemoving,
        Point::TargetCommitted,
        Point::TargetFilling,
        Point::SourceCommitted,
    ];

    /// Returns the failpoint's name in the real agent.
    pub fn name(self) -> &'static str {
        match self {
            Point::TargetPrepared => "target-prepared",
            Point::SourcePreCopy => "source-precopy",
            Point::TargetReceivingPages => "target-receiving-pages",
            Point::SourceThrottled => "source-throttled",
            Point::SourceConverged => "source-converged",
            Point::SourceDumping => "source-dumping",
            Point::SourceFrozen => "source-frozen",
            Point::SourceSending => "source-sending",
            Point::TargetSealed => "target-sealed",
            Point::SourceSent => "source-sent",
            Point::TargetReceived => "target-received",
            Point::TargetJoining => "target-joining",
            Point::TargetRestored => "target-restored",
            Point::SourceThawing => "source-thawing",
            Point::TargetRemoving => "removing",
            Point::TargetCommitted => "target-committed",
            Point::TargetFilling => "target-filling",
            Point::SourceCommitted => "source-committed",
        }
    }
}

/// The fault that is injected when an agent reaches a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strike {
    /// The migration step returns an error.
    Fail,
    /// The agent is killed, and restarts later.
    Kill,
    /// The migration step is delayed.
    Pause,
    /// The agent at the other end of the migration is killed.
    KillPeer,
    /// The leading scheduler is killed.
    KillLeader,
    /// The source and target nodes are temporarily partitioned.
    Cut,
}

impl Strike {
    pub const ALL: [Strike; 6] =
        [Strike::Fail, Strike::Kill, Strike::Pause, Strike::KillPeer, Strike::KillLeader, Strike::Cut];

    fn name(self) -> &'static str {
        match self {
            Strike::Fail => "fails",
            Strike::Kill => "killed",
            Strike::Pause => "paused",
            Strike::KillPeer => "peer killed",
            Strike::KillLeader => "leader killed",
            Strike::Cut => "partitioned",
        }
    }
}

/// A fault action armed at a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Trap {
    pub point: Point,
    pub strike: Strike,
}

/// Number of injections armed in a run that has any.
const TRAPS: u64 = 6;
/// Step between consecutive injections in the list of (failpoint, action) pairs. It is coprime to the number
/// of pairs, and changes both failpoint and action.
const STRIDE: u64 = 43;
/// Index ranges of `Point::ALL`. A run's injections all come from one range, because few migrations would
/// reach late failpoints after faults at early ones. Rarely reached ranges are listed twice.
const STRETCHES: [Range<usize>; 11] =
    [0..2, 2..3, 3..4, 4..6, 6..8, 8..10, 10..12, 12..15, 12..15, 15..18, 15..18];
/// The rotation of fault actions. `Fail` and `Kill` are the most revealing, so they appear twice.
const TURNS: [Strike; 8] = [
    Strike::Fail,
    Strike::Kill,
    Strike::Pause,
    Strike::KillPeer,
    Strike::Fail,
    Strike::Kill,
    Strike::KillLeader,
    Strike::Cut,
];

impl Trap {
    /// Returns the injections to arm for a seed. One seed in twelve has none.
    pub fn of(seed: u64) -> Vec<Trap> {
        let runs = STRETCHES.len() as u64 + 1;
        let stretch = usize::try_from(seed % runs).ok().and_then(|number| STRETCHES.get(number).cloned());
        let pairs = pairs(&Point::ALL[stretch.unwrap_or(0..0)], &TURNS);
        let index = |i: u64| (seed / runs).wrapping_mul(TRAPS).wrapping_add(i).wrapping_mul(STRIDE);
        let place = |i: u64| usize::try_from(index(i).checked_rem(pairs.len() as u64)?).ok();
        (0..TRAPS).filter_map(|i| pairs.get(place(i)?).copied()).collect()
    }
}

fn pairs(points: &[Point], strikes: &[Strike]) -> Vec<Trap> {
    let at = |point: &Point| {
        strikes.iter().map(|strike| Trap { point: *point, strike: *strike }).collect::<Vec<_>>()
    };
    points.iter().flat_map(at).collect()
}

/// How often each fault action was injected at each failpoint.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Strikes([[u64; Strike::ALL.len()]; Point::ALL.len()]);

impl Strikes {
    /// Returns how often `strike` was injected at `point`.
    pub fn of(&self, point: Point, strike: Strike) -> u64 {
        self.0[point as usize][strike as usize]
    }

    /// Records one fired injection.
    pub fn count(&mut self, trap: Trap) {
        self.0[trap.point as usize][trap.strike as usize] += 1;
    }

    /// Adds two sets of counts.
    #[must_use]
    pub fn plus(mut self, other: &Strikes) -> Strikes {
        let theirs = other.0.iter().flatten();
        self.0.iter_mut().flatten().zip(theirs).for_each(|(ours, theirs)| *ours += theirs);
        self
    }

    /// Returns the (failpoint, action) pairs that were never injected.
    pub fn missing(&self) -> Vec<Trap> {
        pairs(&Point::ALL, &Strike::ALL)
            .into_iter()
            .filter(|trap| self.of(trap.point, trap.strike) == 0)
            .collect()
    }
}

impl fmt::Debug for Strikes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().flatten().sum::<u64>().fmt(f)
    }
}

/// Formats a table with one row per failpoint and one column per fault action.
impl fmt::Display for Strikes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<24}", "failpoint")?;
        Strike::ALL.iter().try_for_each(|strike| write!(f, "{:>15}", strike.name()))?;
        for point in Point::ALL {
            write!(f, "\n{:<24}", point.name())?;
            Strike::ALL.iter().try_for_each(|strike| write!(f, "{:>15}", self.of(point, *strike)))?;
        }
        Ok(())
    }
}

/// An injection that has fired, with the nodes of the affected migration.
#[derive(Debug, Clone, Copy)]
pub struct Sprung {
    pub trap: Trap,
    /// The node that reached the failpoint.
    pub node: u64,
    /// The node at the other end of the migration.
    pub peer: u64,
}

/// The armed and fired failpoint injections of one run.
#[derive(Debug, Default)]
pub struct Traps {
    armed: Vec<Trap>,
    sprung: Vec<Sprung>,
    /// Counts of the injections that took effect.
    pub struck: Strikes,
}

impl Traps {
    /// Arms injections. Each fires at most once.
    pub fn arm(&mut self, traps: impl IntoIterator<Item = Trap>) {
        self.armed.extend(traps);
    }

    /// Removes all armed injections.
    pub fn disarm(&mut self) {
        self.armed.clear();
    }

    /// Called when an agent reaches a failpoint. Fires the first injection armed there, if any, and returns
    /// its action.
    pub fn reach(&mut self, point: Point, node: u64, peer: u64) -> Option<Strike> {
        let found = self.armed.iter().position(|trap| trap.point == point)?;
        let trap = self.armed.remove(found);
        self.sprung.push(Sprung { trap, node, peer });
        Some(trap.strike)
    }

    /// Drains the injections that have fired since the last call.
    pub fn take_sprung(&mut self) -> Vec<Sprung> {
        std::mem::take(&mut self.sprung)
    }
}
