//! The agents' migration failpoints, and the faults injected at them.
//!
//! The failpoints have the same names as in the real agent (`tests/e2e/src/cluster/faults.rs`).
//! Each run arms a few injections, which pair a failpoint with a fault action. The seed selects
//! them in rotation, so any range of seeds arms all pairs about equally often.

use std::fmt;
use std::ops::Range;

/// A named point in a migration at which a fault can be injected into an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failpoint {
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

impl Failpoint {
    /// All failpoints, in the order in which a migration reaches them.
    pub const ALL: [Failpoint; 18] = [
        Failpoint::TargetPrepared,
        Failpoint::SourcePreCopy,
        Failpoint::TargetReceivingPages,
        Failpoint::SourceThrottled,
        Failpoint::SourceConverged,
        Failpoint::SourceDumping,
        Failpoint::SourceFrozen,
        Failpoint::SourceSending,
        Failpoint::TargetSealed,
        Failpoint::SourceSent,
        Failpoint::TargetReceived,
        Failpoint::TargetJoining,
        Failpoint::TargetRestored,
        Failpoint::SourceThawing,
        Failpoint::TargetRemoving,
        Failpoint::TargetCommitted,
        Failpoint::TargetFilling,
        Failpoint::SourceCommitted,
    ];

    /// Returns the failpoint's name in the real agent.
    pub fn name(self) -> &'static str {
        match self {
            Failpoint::TargetPrepared => "target-prepared",
            Failpoint::SourcePreCopy => "source-precopy",
            Failpoint::TargetReceivingPages => "target-receiving-pages",
            Failpoint::SourceThrottled => "source-throttled",
            Failpoint::SourceConverged => "source-converged",
            Failpoint::SourceDumping => "source-dumping",
            Failpoint::SourceFrozen => "source-frozen",
            Failpoint::SourceSending => "source-sending",
            Failpoint::TargetSealed => "target-sealed",
            Failpoint::SourceSent => "source-sent",
            Failpoint::TargetReceived => "target-received",
            Failpoint::TargetJoining => "target-joining",
            Failpoint::TargetRestored => "target-restored",
            Failpoint::SourceThawing => "source-thawing",
            Failpoint::TargetRemoving => "removing",
            Failpoint::TargetCommitted => "target-committed",
            Failpoint::TargetFilling => "target-filling",
            Failpoint::SourceCommitted => "source-committed",
        }
    }
}

/// The fault that is injected when an agent reaches a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultAction {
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
    Partition,
}

impl FaultAction {
    pub const ALL: [FaultAction; 6] = [
        FaultAction::Fail,
        FaultAction::Kill,
        FaultAction::Pause,
        FaultAction::KillPeer,
        FaultAction::KillLeader,
        FaultAction::Partition,
    ];

    fn name(self) -> &'static str {
        match self {
            FaultAction::Fail => "fails",
            FaultAction::Kill => "killed",
            FaultAction::Pause => "paused",
            FaultAction::KillPeer => "peer killed",
            FaultAction::KillLeader => "leader killed",
            FaultAction::Partition => "partitioned",
        }
    }
}

/// A fault action armed at a failpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Injection {
    pub point: Failpoint,
    pub action: FaultAction,
}

/// Number of injections armed in a run that has any.
const INJECTIONS_PER_RUN: u64 = 6;
/// Step between consecutive injections in the list of (failpoint, action) pairs. It is coprime to
/// the number of pairs, and changes both failpoint and action.
const STRIDE: u64 = 43;
/// Index ranges of `Failpoint::ALL`. A run's injections all come from one range, because few
/// migrations would reach late failpoints after faults at early ones. Rarely reached ranges are
/// listed twice.
const FAILPOINT_RANGES: [Range<usize>; 11] =
    [0..2, 2..3, 3..4, 4..6, 6..8, 8..10, 10..12, 12..15, 12..15, 15..18, 15..18];
/// The rotation of fault actions. `Fail` and `Kill` are the most revealing, so they appear twice.
const ACTION_ROTATION: [FaultAction; 8] = [
    FaultAction::Fail,
    FaultAction::Kill,
    FaultAction::Pause,
    FaultAction::KillPeer,
    FaultAction::Fail,
    FaultAction::Kill,
    FaultAction::KillLeader,
    FaultAction::Partition,
];

impl Injection {
    /// Returns the injections to arm for a seed. One seed in twelve has none.
    pub fn for_seed(seed: u64) -> Vec<Injection> {
        let runs = FAILPOINT_RANGES.len() as u64 + 1;
        let stretch = usize::try_from(seed % runs)
            .ok()
            .and_then(|number| FAILPOINT_RANGES.get(number).cloned());
        let pairs = pairs(&Failpoint::ALL[stretch.unwrap_or(0..0)], &ACTION_ROTATION);
        let index = |i: u64| {
            (seed / runs).wrapping_mul(INJECTIONS_PER_RUN).wrapping_add(i).wrapping_mul(STRIDE)
        };
        let place = |i: u64| usize::try_from(index(i).checked_rem(pairs.len() as u64)?).ok();
        (0..INJECTIONS_PER_RUN).filter_map(|i| pairs.get(place(i)?).copied()).collect()
    }
}

fn pairs(points: &[Failpoint], strikes: &[FaultAction]) -> Vec<Injection> {
    let at = |point: &Failpoint| {
        strikes
            .iter()
            .map(|strike| Injection { point: *point, action: *strike })
            .collect::<Vec<_>>()
    };
    points.iter().flat_map(at).collect()
}

/// How often each fault action was injected at each failpoint.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct InjectionCounts([[u64; FaultAction::ALL.len()]; Failpoint::ALL.len()]);

impl InjectionCounts {
    /// Returns how often `action` was injected at `point`.
    pub fn of(&self, point: Failpoint, action: FaultAction) -> u64 {
        self.0[point as usize][action as usize]
    }

    /// Records one fired injection.
    pub fn count(&mut self, injection: Injection) {
        self.0[injection.point as usize][injection.action as usize] += 1;
    }

    /// Adds two sets of counts.
    #[must_use]
    pub fn plus(mut self, other: &InjectionCounts) -> InjectionCounts {
        let theirs = other.0.iter().flatten();
        for (ours, theirs) in self.0.iter_mut().flatten().zip(theirs) {
            *ours += theirs;
        }
        self
    }

    /// Returns the (failpoint, action) pairs that were never injected.
    pub fn missing(&self) -> Vec<Injection> {
        pairs(&Failpoint::ALL, &FaultAction::ALL)
            .into_iter()
            .filter(|trap| self.of(trap.point, trap.action) == 0)
            .collect()
    }
}

impl fmt::Debug for InjectionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().flatten().sum::<u64>().fmt(f)
    }
}

/// Formats a table with one row per failpoint and one column per fault action.
impl fmt::Display for InjectionCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:<24}", "failpoint")?;
        for strike in FaultAction::ALL.iter() {
            write!(f, "{:>15}", strike.name())?;
        }

        for point in Failpoint::ALL {
            write!(f, "\n{:<24}", point.name())?;
            for strike in FaultAction::ALL.iter() {
                write!(f, "{:>15}", self.of(point, *strike))?;
            }
        }

        Ok(())
    }
}

/// An injection that has fired, with the nodes of the affected migration.
#[derive(Debug, Clone, Copy)]
pub struct FiredInjection {
    pub injection: Injection,
    /// The node that reached the failpoint.
    pub node: u64,
    /// The node at the other end of the migration.
    pub peer: u64,
}

/// The armed and fired failpoint injections of one run.
#[derive(Debug, Default)]
pub struct FaultInjector {
    armed: Vec<Injection>,
    fired: Vec<FiredInjection>,
    /// Counts of the injections that took effect.
    pub counts: InjectionCounts,
}

impl FaultInjector {
    /// Arms injections. Each fires at most once.
    pub fn arm(&mut self, traps: impl IntoIterator<Item = Injection>) {
        self.armed.extend(traps);
    }

    /// Removes all armed injections.
    pub fn disarm(&mut self) {
        self.armed.clear();
    }

    /// Called when an agent reaches a failpoint. Fires the first injection armed there, if any, and
    /// returns its action.
    pub fn hit(&mut self, point: Failpoint, node: u64, peer: u64) -> Option<FaultAction> {
        let found = self.armed.iter().position(|injection| injection.point == point)?;
        let injection = self.armed.remove(found);
        self.fired.push(FiredInjection { injection, node, peer });
        Some(injection.action)
    }

    /// Drains the injections that have fired since the last call.
    pub fn take_fired(&mut self) -> Vec<FiredInjection> {
        std::mem::take(&mut self.fired)
    }
}
