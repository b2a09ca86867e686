//! The seeded RNG, which is the simulation's only source of randomness.

use std::ops::Range;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};

/// Deterministic random number generator for one simulation run.
#[derive(Debug)]
pub struct SimRng(Xoshiro256PlusPlus);

impl SimRng {
    /// Creates an RNG. The same seed always yields the same sequence.
    pub fn new(seed: u64) -> SimRng {
        SimRng(Xoshiro256PlusPlus::seed_from_u64(seed))
    }

    /// Returns a uniformly distributed number in `range`.
    pub fn range(&mut self, range: Range<u64>) -> u64 {
        self.0.random_range(range)
    }

    /// Returns true with a probability of `permille` / 1000.
    pub fn chance(&mut self, permille: u64) -> bool {
        self.range(0..1000) < permille
    }

    /// Picks a random element, or `None` if the slice is empty.
    pub fn pick<T: Clone>(&mut self, of: &[T]) -> Option<T> {
        let index = self.range(0..of.len().max(1) as u64);
        of.get(usize::try_from(index).unwrap_or(0)).cloned()
    }

    /// Returns a random delay: from `slow` 3% of the time, otherwise from `usual`.
    pub fn delay(&mut self, usual: Range<u64>, slow: Range<u64>) -> u64 {
        if self.chance(30) { self.range(slow) } else { self.range(usual) }
    }
}
