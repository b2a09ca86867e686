//! Seeded election timeouts. raft-rs draws them from the thread-local RNG, but simulations must be
//! reproducible.

use raft::RawNode;

use super::log::MemoryLog;

/// Overrides the election timeout that raft-rs drew with one derived from the seed and the term, so
/// that simulations are reproducible. Call after every input to Raft. The timeout is constant
/// within a term, and changes when a failed election starts a new term.
pub(super) fn seed_election_timeout(raw: &mut RawNode<MemoryLog>, seed: u64) {
    let ticks = raw.raft.election_timeout();
    let spread = mix(seed ^ mix(raw.raft.term)) % ticks as u64;
    raw.raft.set_randomized_election_timeout(ticks + usize::try_from(spread).unwrap_or(0));
}

/// Mixes the bits of a number (the SplitMix64 finalizer, Steele et al. 2014).
pub(super) fn mix(number: u64) -> u64 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
