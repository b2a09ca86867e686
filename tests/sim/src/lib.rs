//! Deterministic simulation of a whole cluster in one thread under virtual time: three schedulers,
//! some nodes, a user, and injected faults.
//!
//! The production decision logic runs unmodified: the Raft replica, planner, liveness tracker and
//! assignments of `dray-scheduler-core`, and the reconciliation, observation and reporting of
//! `dray-agent-core`. This crate simulates everything around them: hosts ([`scheduler`], [`node`])
//! that follow the contracts documented in those crates, a network ([`fabric`]) that drops, delays,
//! reorders and partitions, disks that lose unsynced writes, clocks that drift and jump, and a
//! kernel ([`kernel`]) whose containers increment a counter while they run.
//!
//! After **every** event, [`check`] verifies the cluster's invariants. A run is fully determined by
//! its seed, which a failure prints.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]
#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

pub mod check;
pub mod disaster;
pub mod events;
pub mod fabric;
pub mod failpoints;
pub mod history;
pub mod kernel;
pub mod liveness;
pub mod load;
pub mod messages;
pub mod names;
pub mod node;
pub mod operations;
pub mod replicas;
pub mod rng;
pub mod scheduler;
pub mod tenants;
pub mod user;
pub mod violation;
pub mod world;

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

pub use violation::InvariantViolation;
use world::operator_errors;
pub use world::{RunStats, World};

/// Duration of the fault injection phase.
const FAULT_PHASE_MS: u64 = 60_000;

/// Runs the simulation for one seed to completion.
///
/// # Errors
/// Returns the violated invariant with its virtual time and, if `trace` is set, the preceding
/// events.
pub fn run(seed: u64, trace: bool) -> Result<RunStats, Box<SeedFailure>> {
    let mut world = World::new(seed, trace);
    match run_phases(&mut world) {
        Ok(()) => Ok(world.stats()),
        Err(violation) => {
            let at_ms = world.fabric.now_ms;
            Err(Box::new(SeedFailure { seed, at_ms, violation, trace: world.fabric.take_trace() }))
        }
    }
}

/// Runs the fault injection phase, then waits for convergence. Every third seed continues with
/// operator errors on the control plane, another third with a restore or a recovery, and the
/// rest with day-two operations. Fails on the first invariant violation.
fn run_phases(world: &mut World) -> Result<(), InvariantViolation> {
    // These seeds never lose the log, and with it the quotas.
    world.user.has_tenants = world.seed.is_multiple_of(6);
    world.start();
    world.run_until(2)?;
    world.schedulers.get_mut(&1).map_or(Ok(()), |first| first.bootstrap(&mut world.fabric))?;

    let mut backups = Vec::new();
    for quarter in 1..=4 {
        world.run_until(FAULT_PHASE_MS * quarter / 4)?;
        world.operator_errors.back_up_disks(&world.schedulers);
        backups.extend(disaster::back_up(world));
    }

    world.stop_faults();
    world.converge()?;
    world.user.history.check()?;
    if world.seed % 3 == 1 {
        disaster::run(world, backups)?;
    }
    if world.seed % 3 == 2 {
        operations::run(world)?;
    }

    if world.seed.is_multiple_of(3) {
        // Let in-flight user requests finish first, because they could legitimately stop tasks.
        world.user.counter_only = true;
        world.run_until(world.fabric.now_ms + 1_000)?;
        world.converge()?;
        operator_errors::run(world)?;
        world.converge()?;
    }

    Ok(())
}

/// The combined results of running a range of seeds.
#[derive(Debug, Default)]
pub struct Sweep {
    /// Summed statistics of all successful runs.
    pub total: RunStats,
    /// The runs that violated an invariant.
    pub failures: Vec<SeedFailure>,
}

/// Runs seeds in parallel on all CPUs, calling `tell` for each failure as soon as it is found.
pub fn sweep(seeds: Range<u64>, trace: bool, on_failure: impl Fn(&SeedFailure) + Sync) -> Sweep {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mut swept = Sweep::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return swept;
            }

            match run(seed, trace) {
                Ok(stats) => swept.total = swept.total.plus(stats),
                Err(failure) => {
                    on_failure(&failure);
                    swept.failures.push(*failure);
                }
            }
        }
    };

    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..cpus).map(|_| scope.spawn(work)).collect();
        let swept = threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        swept.fold(Sweep::default(), Sweep::plus)
    })
}

impl Sweep {
    fn plus(mut self, other: Sweep) -> Sweep {
        self.failures.extend(other.failures);
        Sweep { total: self.total.plus(other.total), failures: self.failures }
    }
}

/// A simulation run that violated an invariant.
#[derive(Debug)]
pub struct SeedFailure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// Virtual time of the violation, in milliseconds.
    pub at_ms: u64,
    pub violation: InvariantViolation,
    /// The events that preceded the violation; empty unless tracing was enabled.
    pub trace: Vec<String>,
}

impl std::fmt::Display for SeedFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.trace {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}, {} ms: {}", self.seed, self.at_ms, self.violation)?;
        write!(f, "replay: cargo run -p dray-sim -- --first {} --trace", self.seed)
    }
}
