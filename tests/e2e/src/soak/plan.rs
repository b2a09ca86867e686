//! Derives one soak step (task, target, fault and timing) deterministically from a seed.

use crate::cluster::faults::Point;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::time::Duration;

/// A fault to inject during a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Inject no fault.
    Nothing,
    /// Kill the source node's agent.
    KillSource,
    /// Kill the target node's agent.
    KillTarget,
    /// Pause the source node's agent with SIGSTOP.
    StopSource,
    /// Pause the target node's agent with SIGSTOP.
    StopTarget,
    /// Pause the task's shim on the source with SIGSTOP.
    StopSourceShim,
    /// Pause the task's shim on the target with SIGSTOP.
    StopTargetShim,
    /// Kill the task's shim on the target before the commit.
    KillTargetShim,
    /// Kill the CRIU dump process.
    KillDump,
    /// Pause the CRIU dump process with SIGSTOP.
    StopDump,
    /// Kill the CRIU restore process before the commit.
    KillRestore,
    /// Pause the CRIU restore process with SIGSTOP.
    StopRestore,
    /// Kill the Raft leader.
    KillLeader,
    /// Pause the Raft leader with SIGSTOP.
    StopLeader,
    /// Drop all packets from the source to the target.
    CutThere,
    /// Drop all packets from the target to the source.
    CutBack,
    /// Drop all packets between source and target, in both directions.
    CutBoth,
    /// Limit the bandwidth of all links.
    Slow,
    /// Fill the target's disk.
    FullDisk,
    /// Set the task's memory limit on the target too low to restore it.
    NoMemory,
    /// Request concurrent migrations of the same task and of other tasks.
    SecondMove,
    /// Drain the target during the migration.
    Drain,
    /// Cancel the migration.
    Cancel,
}

impl Fault {
    /// Every fault that the soak test can inject.
    pub const ALL: [Fault; 23] = [
        Fault::Nothing,
        Fault::KillSource,
        Fault::KillTarget,
        Fault::StopSource,
        Fault::StopTarget,
        Fault::StopSourceShim,
        Fault::StopTargetShim,
        Fault::KillTargetShim,
        Fault::KillDump,
        Fault::StopDump,
        Fault::KillRestore,
        Fault::StopRestore,
        Fault::KillLeader,
        Fault::StopLeader,
        Fault::CutThere,
        Fault::CutBack,
        Fault::CutBoth,
        Fault::Slow,
        Fault::FullDisk,
        Fault::NoMemory,
        Fault::SecondMove,
        Fault::Drain,
        Fault::Cancel,
    ];

    /// Returns whether the fault causes migrations in addition to the planned one.
    #[must_use]
    pub fn moves_others(self) -> bool {
        matches!(self, Fault::SecondMove | Fault::Drain)
    }

    /// Returns the failpoints at which this fault can be injected. Empty means any.
    fn points(self) -> &'static [Point] {
        match self {
            Fault::KillDump | Fault::StopDump => &DUMPING,
            Fault::KillRestore | Fault::StopRestore => &RESTORING,
            // After the commit, killing the shim loses the task, which is a case for the restart policy.
            Fault::KillTargetShim => &UNDECIDED_TARGET,
            Fault::NoMemory => &PREPARED,
            Fault::Nothing
            | Fault::KillSource
            | Fault::KillTarget
            | Fault::StopSource
            | Fault::StopTarget
            | Fault::StopSourceShim
            | Fault::StopTargetShim
            | Fault::KillLeader
            | Fault::StopLeader
            | Fault::CutThere
            | Fault::CutBack
            | Fault::CutBoth
            | Fault::Slow
            | Fault::FullDisk
            | Fault::SecondMove
            | Fault::Drain
            | Fault::Cancel => &[],
        }
    }
}

const DUMPING: [Point; 3] = [Point::SourceDumping, Point::SourceFrozen, Point::SourceSending];
const RESTORING: [Point; 2] = [Point::TargetJoining, Point::TargetRestored];
const PREPARED: [Point; 1] = [Point::SourcePreCopy];
const UNDECIDED_TARGET: [Point; 6] = [
    Point::TargetPrepared,
    Point::TargetReceivingPages,
    Point::TargetSealed,
    Point::TargetReceived,
    Point::TargetJoining,
    Point::TargetRestored,
];
/// The failpoints that every migration passes.
const ANY: [Point; 15] = [
    Point::SourcePreCopy,
    Point::SourceConverged,
    Point::SourceDumping,
    Point::SourceFrozen,
    Point::SourceSending,
    Point::SourceSent,
    Point::SourceCommitted,
    Point::TargetPrepared,
    Point::TargetReceivingPages,
    Point::TargetSealed,
    Point::TargetReceived,
    Point::TargetJoining,
    Point::TargetRestored,
    Point::TargetCommitted,
    Point::TargetFilling,
];

/// When to inject a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// When the migration reaches a failpoint.
    At(Point),
    /// This long after the migration was requested.
    After(Duration),
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Moment::At(point) => f.write_str(point.name()),
            Moment::After(_) => f.write_str("any time"),
        }
    }
}

/// One migration of the soak test, with its fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The seed from which the whole step is derived.
    pub seed: u64,
    /// The task to migrate.
    pub task: String,
    /// The fault to inject.
    pub fault: Fault,
    /// When to inject the fault.
    pub moment: Moment,
    /// How long the fault lasts before it is healed.
    pub lasts: Duration,
    /// Candidate target nodes, in order of preference.
    nodes: Vec<String>,
}

impl Step {
    /// Derives a step from a seed. All faults are equally likely.
    #[must_use]
    pub fn of(seed: u64, tasks: &[String], nodes: &[String]) -> Step {
        let mut dice = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = |end: usize| dice.random_range(0..end.max(1));
        let fault = Fault::ALL[below(Fault::ALL.len())];
        let points = if fault.points().is_empty() { &ANY[..] } else { fault.points() };
        let at = Moment::At(points[below(points.len())]);
        let any_time = fault.points().is_empty() && below(4) == 0;
        let after = Moment::After(Duration::from_millis(below(900) as u64));
        let mut nodes = nodes.to_vec();
        let turn = below(nodes.len());
        nodes.rotate_left(turn);
        Step {
            seed,
            task: tasks[below(tasks.len())].clone(),
            fault,
            moment: if any_time { after } else { at },
            lasts: Duration::from_millis(100 + below(2400) as u64),
            nodes,
        }
    }

    /// Returns the value for `--verify`. Content verification loads all memory before the commit, so it is
    /// disabled for post-commit faults, which should hit the pager while it is still loading pages.
    #[must_use]
    pub fn verification(&self) -> &'static str {
        let is_after_commit = matches!(
            self.moment,
            Moment::At(Point::SourceCommitted | Point::TargetCommitted | Point::TargetFilling)
        );
        if is_after_commit { "state" } else { "contents" }
    }

    /// Returns the target node for a task that is now on `source`.
    #[must_use]
    pub fn target(&self, source: &str) -> String {
        self.nodes.iter().find(|node| *node != source).cloned().unwrap_or_default()
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Step { seed, task, fault, moment, lasts, .. } = self;
        write!(f, "seed {seed}: {task}, {fault:?} at {moment:?} for {lasts:?}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_seed_says_it_all_and_every_fault_comes() {
        let tasks = ["a-0".to_owned(), "b-0".to_owned()];
        let nodes = ["node-1", "node-2", "node-3"].map(str::to_owned);
        assert_eq!(Step::of(7, &tasks, &nodes), Step::of(7, &tasks, &nodes));
        let steps: Vec<Step> = (0..1000).map(|seed| Step::of(seed, &tasks, &nodes)).collect();
        let faults: BTreeSet<Fault> = steps.iter().map(|step| step.fault).collect();
        assert_eq!(faults.len(), Fault::ALL.len());
        for node in &nodes {
            assert!(steps.iter().all(|step| step.target(node) != *node));
            assert!(steps.iter().any(|step| step.target("node-9") == *node));
        }
    }

    #[test]
    fn what_would_lose_the_task_comes_before_the_commit() {
        for fault in [Fault::KillTargetShim, Fault::KillRestore] {
            assert!(!fault.points().is_empty());
            assert!(
                !fault.points().iter().any(|p| matches!(p, Point::TargetCommitted | Point::TargetFilling))
            );
        }
    }
}
