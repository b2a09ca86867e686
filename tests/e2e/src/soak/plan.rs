//! Derives one soak step (task, target, fault and timing) deterministically from a seed.

use std::fmt;
use std::time::Duration;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

use crate::cluster::faults::FaultPoint;

/// A fault to inject during a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum SoakFault {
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
    PartitionToTarget,
    /// Drop all packets from the target to the source.
    PartitionToSource,
    /// Drop all packets between source and target, in both directions.
    PartitionBoth,
    /// Limit the bandwidth of all links.
    SlowLinks,
    /// Fill the target's disk.
    FullDisk,
    /// Set the task's memory limit on the target too low to restore it.
    NoMemory,
    /// Request concurrent migrations of the same task and of other tasks.
    ConcurrentMigration,
    /// Drain the target during the migration.
    Drain,
    /// Cancel the migration.
    Cancel,
}

impl SoakFault {
    /// Every fault that the soak test can inject.
    pub const ALL: [SoakFault; 23] = [
        SoakFault::Nothing,
        SoakFault::KillSource,
        SoakFault::KillTarget,
        SoakFault::StopSource,
        SoakFault::StopTarget,
        SoakFault::StopSourceShim,
        SoakFault::StopTargetShim,
        SoakFault::KillTargetShim,
        SoakFault::KillDump,
        SoakFault::StopDump,
        SoakFault::KillRestore,
        SoakFault::StopRestore,
        SoakFault::KillLeader,
        SoakFault::StopLeader,
        SoakFault::PartitionToTarget,
        SoakFault::PartitionToSource,
        SoakFault::PartitionBoth,
        SoakFault::SlowLinks,
        SoakFault::FullDisk,
        SoakFault::NoMemory,
        SoakFault::ConcurrentMigration,
        SoakFault::Drain,
        SoakFault::Cancel,
    ];

    /// Returns whether the fault causes migrations in addition to the planned one.
    #[must_use]
    pub fn causes_other_migrations(self) -> bool {
        matches!(self, SoakFault::ConcurrentMigration | SoakFault::Drain)
    }

    /// Returns the failpoints at which this fault can be injected. Empty means any.
    fn points(self) -> &'static [FaultPoint] {
        match self {
            SoakFault::KillDump | SoakFault::StopDump => &DUMPING,
            SoakFault::KillRestore | SoakFault::StopRestore => &RESTORING,
            // After the commit, killing the shim loses the task, which is a case for the restart
            // policy.
            SoakFault::KillTargetShim => &TARGET_BEFORE_COMMIT,
            SoakFault::NoMemory => &PREPARED,
            SoakFault::Nothing
            | SoakFault::KillSource
            | SoakFault::KillTarget
            | SoakFault::StopSource
            | SoakFault::StopTarget
            | SoakFault::StopSourceShim
            | SoakFault::StopTargetShim
            | SoakFault::KillLeader
            | SoakFault::StopLeader
            | SoakFault::PartitionToTarget
            | SoakFault::PartitionToSource
            | SoakFault::PartitionBoth
            | SoakFault::SlowLinks
            | SoakFault::FullDisk
            | SoakFault::ConcurrentMigration
            | SoakFault::Drain
            | SoakFault::Cancel => &[],
        }
    }
}

const DUMPING: [FaultPoint; 3] =
    [FaultPoint::SourceDumping, FaultPoint::SourceFrozen, FaultPoint::SourceSending];
const RESTORING: [FaultPoint; 2] = [FaultPoint::TargetJoining, FaultPoint::TargetRestored];
const PREPARED: [FaultPoint; 1] = [FaultPoint::SourcePreCopy];
const TARGET_BEFORE_COMMIT: [FaultPoint; 6] = [
    FaultPoint::TargetPrepared,
    FaultPoint::TargetReceivingPages,
    FaultPoint::TargetSealed,
    FaultPoint::TargetReceived,
    FaultPoint::TargetJoining,
    FaultPoint::TargetRestored,
];
/// The failpoints that every migration passes.
const ANY: [FaultPoint; 15] = [
    FaultPoint::SourcePreCopy,
    FaultPoint::SourceConverged,
    FaultPoint::SourceDumping,
    FaultPoint::SourceFrozen,
    FaultPoint::SourceSending,
    FaultPoint::SourceSent,
    FaultPoint::SourceCommitted,
    FaultPoint::TargetPrepared,
    FaultPoint::TargetReceivingPages,
    FaultPoint::TargetSealed,
    FaultPoint::TargetReceived,
    FaultPoint::TargetJoining,
    FaultPoint::TargetRestored,
    FaultPoint::TargetCommitted,
    FaultPoint::TargetFilling,
];

/// When to inject a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTrigger {
    /// When the migration reaches a failpoint.
    At(FaultPoint),
    /// This long after the migration was requested.
    After(Duration),
}

impl fmt::Display for FaultTrigger {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FaultTrigger::At(point) => f.write_str(point.name()),
            FaultTrigger::After(_) => f.write_str("any time"),
        }
    }
}

/// How a migration must end. `docs/internals/soak.md` has the same table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpectedOutcome {
    Migrated,
    Aborted,
    Either,
}

impl ExpectedOutcome {
    /// Returns whether a migration may end in this phase.
    pub(super) fn allows(self, phase: &str) -> bool {
        match self {
            ExpectedOutcome::Migrated => phase == "cleaned",
            ExpectedOutcome::Aborted => phase == "aborted",
            ExpectedOutcome::Either => true,
        }
    }
}

/// One migration of the soak test, with its fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SoakStep {
    /// The seed from which the whole step is derived.
    pub seed: u64,
    /// The task to migrate.
    pub task: String,
    /// The fault to inject.
    pub fault: SoakFault,
    /// When to inject the fault.
    pub trigger: FaultTrigger,
    /// How long the fault lasts before it is healed.
    pub duration: Duration,
    /// Candidate target nodes, in order of preference.
    nodes: Vec<String>,
}

impl SoakStep {
    /// Derives a step from a seed. All faults are equally likely.
    #[must_use]
    pub fn from_seed(seed: u64, tasks: &[String], nodes: &[String]) -> SoakStep {
        let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
        let mut below = |end: usize| rng.random_range(0..end.max(1));
        let fault = SoakFault::ALL[below(SoakFault::ALL.len())];
        let points = if fault.points().is_empty() { &ANY[..] } else { fault.points() };
        let at = FaultTrigger::At(points[below(points.len())]);
        let any_time = fault.points().is_empty() && below(4) == 0;
        let after = FaultTrigger::After(Duration::from_millis(below(900) as u64));

        let mut nodes = nodes.to_vec();
        let turn = below(nodes.len());
        nodes.rotate_left(turn);
        SoakStep {
            seed,
            task: tasks[below(tasks.len())].clone(),
            fault,
            trigger: if any_time { after } else { at },
            duration: Duration::from_millis(100 + below(2400) as u64),
            nodes,
        }
    }

    /// Returns the value for `--verify`. Content verification loads all memory before the commit,
    /// so it is disabled for post-commit faults, which should hit the pager while it is still
    /// loading pages.
    #[must_use]
    pub fn verification(&self) -> &'static str {
        let is_after_commit = matches!(
            self.trigger,
            FaultTrigger::At(
                FaultPoint::SourceCommitted
                    | FaultPoint::TargetCommitted
                    | FaultPoint::TargetFilling
            )
        );
        if is_after_commit { "state" } else { "contents" }
    }

    /// Returns how the migration must end. A fault that wasn't injected, because it found no victim
    /// or its failpoint wasn't reached, counts as no fault.
    pub(super) fn expected_outcome(&self, is_injected: bool) -> ExpectedOutcome {
        if !is_injected {
            return ExpectedOutcome::Migrated;
        }

        match self.fault {
            // The drain may come while the migration is still queued, which aborts it.
            SoakFault::Drain if matches!(self.trigger, FaultTrigger::After(_)) => {
                ExpectedOutcome::Either
            }
            SoakFault::Nothing
            | SoakFault::StopSource
            | SoakFault::StopTarget
            | SoakFault::StopSourceShim
            | SoakFault::StopTargetShim
            | SoakFault::StopDump
            | SoakFault::StopRestore
            | SoakFault::KillLeader
            | SoakFault::StopLeader
            | SoakFault::SlowLinks
            | SoakFault::ConcurrentMigration
            | SoakFault::Drain => ExpectedOutcome::Migrated,
            // These can't come too late: a failpoint holds the migration before its commit.
            SoakFault::KillTargetShim | SoakFault::KillRestore => ExpectedOutcome::Aborted,
            SoakFault::KillSource
            | SoakFault::KillTarget
            | SoakFault::KillDump
            | SoakFault::PartitionToTarget
            | SoakFault::PartitionToSource
            | SoakFault::PartitionBoth
            | SoakFault::FullDisk
            | SoakFault::NoMemory
            | SoakFault::Cancel => ExpectedOutcome::Either,
        }
    }

    /// Returns the target node for a task that is now on `source`.
    #[must_use]
    pub fn target(&self, source: &str) -> String {
        self.nodes.iter().find(|node| *node != source).cloned().unwrap_or_default()
    }
}

impl fmt::Display for SoakStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SoakStep { seed, task, fault, trigger, duration, .. } = self;
        write!(f, "seed {seed}: {task}, {fault:?} at {trigger:?} for {duration:?}")
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn steps_are_deterministic_and_cover_all_faults() {
        let tasks = ["a-0".to_owned(), "b-0".to_owned()];
        let nodes = ["node-1", "node-2", "node-3"].map(str::to_owned);
        assert_eq!(SoakStep::from_seed(7, &tasks, &nodes), SoakStep::from_seed(7, &tasks, &nodes));

        let steps: Vec<SoakStep> =
            (0..1000).map(|seed| SoakStep::from_seed(seed, &tasks, &nodes)).collect();
        let faults: BTreeSet<SoakFault> = steps.iter().map(|step| step.fault).collect();
        assert_eq!(faults.len(), SoakFault::ALL.len());

        for node in &nodes {
            assert!(steps.iter().all(|step| step.target(node) != *node));
            assert!(steps.iter().any(|step| step.target("node-9") == *node));
        }
    }

    #[test]
    fn outcome_must_match_the_injected_fault() {
        let held = FaultTrigger::At(FaultPoint::TargetRestored);
        let early = FaultTrigger::After(Duration::ZERO);
        for (fault, trigger, is_injected, expected) in [
            (SoakFault::Nothing, held, true, "cleaned"),
            (SoakFault::KillLeader, early, true, "cleaned"),
            (SoakFault::KillRestore, held, true, "aborted"),
            (SoakFault::KillRestore, held, false, "cleaned"),
            (SoakFault::Cancel, held, true, "cleaned aborted"),
            (SoakFault::Cancel, held, false, "cleaned"),
            (SoakFault::Drain, held, true, "cleaned"),
            (SoakFault::Drain, early, true, "cleaned aborted"),
        ] {
            let any = SoakStep::from_seed(1, &["a-0".to_owned()], &[]);
            let step = SoakStep { fault, trigger, ..any };
            let outcome = step.expected_outcome(is_injected);
            let allowed: Vec<_> =
                ["cleaned", "aborted"].into_iter().filter(|phase| outcome.allows(phase)).collect();
            assert_eq!(allowed.join(" "), expected, "{step}, injected: {is_injected}");
        }
    }

    #[test]
    fn fatal_faults_precede_commit() {
        for fault in [SoakFault::KillTargetShim, SoakFault::KillRestore] {
            assert!(!fault.points().is_empty());
            assert!(
                !fault
                    .points()
                    .iter()
                    .any(|p| matches!(p, FaultPoint::TargetCommitted | FaultPoint::TargetFilling))
            );
        }
    }
}
