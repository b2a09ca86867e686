//! What is done in one move: all of it follows from a seed.

use crate::cluster::faults::Point;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::time::Duration;

/// What goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// Nothing.
    Nothing,
    /// The source's agent is killed.
    KillSource,
    /// The target's agent is killed.
    KillTarget,
    /// The source's agent is stopped for a while.
    StopSource,
    /// The target's agent is stopped for a while.
    StopTarget,
    /// The source's shim is stopped for a while.
    StopSourceShim,
    /// The target's shim is stopped for a while.
    StopTargetShim,
    /// The target's shim is killed, before the task is the target's.
    KillTargetShim,
    /// The CRIU that dumps is killed.
    KillDump,
    /// The CRIU that dumps is stopped for a while.
    StopDump,
    /// The CRIU that restores is killed, before the task is the target's.
    KillRestore,
    /// The CRIU that restores is stopped for a while.
    StopRestore,
    /// The leading scheduler is killed.
    KillLeader,
    /// The leading scheduler is stopped for a while.
    StopLeader,
    /// Nothing gets from the source to the target.
    CutThere,
    /// Nothing gets from the target to the source.
    CutBack,
    /// Nothing gets from either to the other.
    CutBoth,
    /// All links are slow.
    Slow,
    /// The target's disk is full.
    FullDisk,
    /// The target's cgroup for the task has no memory.
    NoMemory,
    /// The same task, and another one, are to move at the same time.
    SecondMove,
    /// The target is drained meanwhile.
    Drain,
    /// The move is cancelled.
    Cancel,
}

impl Fault {
    /// All of them.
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

    /// Whether other moves than the planned one come of it.
    #[must_use]
    pub fn moves_others(self) -> bool {
        matches!(self, Fault::SecondMove | Fault::Drain)
    }

    /// The moments at which it can be caused; empty: at any.
    fn points(self) -> &'static [Point] {
        match self {
            Fault::KillDump | Fault::StopDump => &DUMPING,
            Fault::KillRestore | Fault::StopRestore => &RESTORING,
            // What is the target's is lost with its shim; that is what its restart policy is for.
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
/// All that every move comes to.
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

/// When it goes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// When the move has come to a point.
    At(Point),
    /// So long after it was asked for.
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

/// One move.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// From which all of it follows.
    pub seed: u64,
    /// What moves.
    pub task: String,
    /// What goes wrong.
    pub fault: Fault,
    /// When.
    pub moment: Moment,
    /// How long it stays wrong.
    pub lasts: Duration,
    /// Where it may go to, in this order.
    nodes: Vec<String>,
}

impl Step {
    /// The step of a seed. Each fault comes as often as any other.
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

    /// The value of `--verify`. Comparing contents fills in all memory before the commit, so the faults after the commit are
    /// caused without it: they are meant to hit a pager at work.
    #[must_use]
    pub fn verification(&self) -> &'static str {
        let is_after_commit = matches!(
            self.moment,
            Moment::At(Point::SourceCommitted | Point::TargetCommitted | Point::TargetFilling)
        );
        if is_after_commit { "state" } else { "contents" }
    }

    /// Where it goes to from there.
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
