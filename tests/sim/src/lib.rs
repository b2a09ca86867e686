//! Deterministic simulation of a whole cluster in one thread under virtual time: three schedulers, some
//! nodes, a user, and injected faults.
//!
//! The production decision logic runs unmodified: the Raft replica, planner, liveness tracker and assignments
//! of `scheduler-core`, and the reconciliation, observation and reporting of `agent-core`. This crate
//! simulates everything around them: hosts ([`scheduler`], [`node`]) that follow the contracts documented in
//! those crates, a network ([`fabric`]) that drops, delays, reorders and partitions, disks that lose unsynced
//! writes, clocks that drift and jump, and a kernel ([`kernel`]) whose containers increment a counter while
//! they run.
//!
//! After **every** event, [`check`] verifies the cluster's invariants. A run is fully determined by its seed,
//! which a failure prints.

#![forbid(unsafe_code)]
#![deny(clippy::wildcard_enum_match_arm)]

pub mod accidents;
pub mod check;
pub mod dice;
pub mod fabric;
pub mod faults;
pub mod kernel;
pub mod load;
pub mod node;
pub mod points;
pub mod replicas;
pub mod scheduler;
pub mod user;
pub mod world;

pub use check::Broken;
pub use world::{Figures, World};

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

/// Runs the simulation for one seed to completion.
///
/// # Errors
/// Returns the violated invariant with its virtual time and, if `trace` is set, the preceding events.
pub fn run(seed: u64, trace: bool) -> Result<Figures, Box<Failure>> {
    let mut world = World::new(seed, trace);
    match world.run() {
        Ok(()) => Ok(world.figures()),
        Err(broken) => {
            let at_ms = world.fabric.now_ms;
            Err(Box::new(Failure { seed, at_ms, broken, lately: world.fabric.take_trace() }))
        }
    }
}

/// The combined results of running a range of seeds.
#[derive(Debug, Default)]
pub struct Sweep {
    /// Summed statistics of all successful runs.
    pub total: Figures,
    /// The runs that violated an invariant.
    pub failures: Vec<Failure>,
}

/// Runs seeds in parallel on all CPUs, calling `tell` for each failure as soon as it is found.
pub fn sweep(seeds: Range<u64>, trace: bool, tell: impl Fn(&Failure) + Sync) -> Sweep {
    let next = AtomicU64::new(seeds.start);
    let work = || {
        let mut swept = Sweep::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= seeds.end {
                return swept;
            }
            match run(seed, trace) {
                Ok(figures) => swept.total = swept.total.plus(figures),
                Err(failure) => {
                    tell(&failure);
                    swept.failures.push(*failure);
                }
            }
        }
    };
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        let swept = threads.into_iter().filter_map(|thread| thread.join().ok());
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
pub struct Failure {
    /// The seed that reproduces the failure.
    pub seed: u64,
    /// Virtual time of the violation, in milliseconds.
    pub at_ms: u64,
    pub broken: Broken,
    /// The events that preceded the violation; empty unless tracing was enabled.
    pub lately: Vec<String>,
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for line in &self.lately {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "seed {}, {} ms: {}", self.seed, self.at_ms, self.broken)?;
        write!(f, "replay: cargo run -p dray-sim -- --first {} --trace", self.seed)
    }
}
