//! A whole cluster in one thread, under virtual time: three schedulers, some
//! nodes, a user, and everything that can go wrong between them.
//!
//! What is shipped runs here as it is: `scheduler-core`'s replicas, planner,
//! tracker and assignments, and `agent-core`'s reconciling, observing and
//! reporting. What is around them is made of this crate: hosts ([`scheduler`],
//! [`node`]) that follow the rules written in those crates, a network
//! ([`fabric`]) that loses, delays, reorders and cuts, disks that forget what
//! wasn't synced, clocks that run at different speeds and are set, and a kernel
//! ([`kernel`]) whose containers count while they run.
//!
//! After **every** event [`check`] asks whether the promises of the design
//! hold. A run is a function of its seed: a failure prints it.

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

/// Runs one seed to its end.
///
/// # Errors
/// A promise was broken; the error says which, when, and what led to it.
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

/// What came of many seeds.
#[derive(Debug, Default)]
pub struct Sweep {
    /// All runs that ended well, together.
    pub total: Figures,
    /// The others.
    pub failures: Vec<Failure>,
}

/// Runs seeds on all processors; tells of each failure as soon as it is found.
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

/// A broken promise.
#[derive(Debug)]
pub struct Failure {
    /// How to see it again.
    pub seed: u64,
    /// When, in milliseconds of virtual time.
    pub at_ms: u64,
    /// What.
    pub broken: Broken,
    /// What happened before, if it was traced.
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
