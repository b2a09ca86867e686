//! The scheduler's decision logic: commands ([`command`]), the replicated state ([`state`]), the state
//! machine ([`apply()`]), the planner ([`plan()`]), load balancing ([`balance`]), node assignments
//! ([`assignment()`]), failure detection ([`liveness`]), and a Raft voter ([`replica`]). Schedulers of
//! different releases agree on a cluster version ([`level`]).
//!
//! This crate does no I/O and reads no clock: time, seeds and bytes are arguments, and results are values.
//! The same commands in the same order produce the same state on every scheduler.

#![forbid(unsafe_code)]
#![warn(clippy::wildcard_enum_match_arm)]

pub mod admission;
pub mod apply;
pub mod assignment;
pub mod balance;
pub mod checkpoints;
pub mod clock;
pub mod codec;
pub mod command;
pub mod council;
pub mod hash;
pub mod level;
pub mod liveness;
pub mod load;
mod moves;
pub mod outcome;
pub mod place;
pub mod plan;
pub mod refusal;
pub mod replica;
pub mod replication;
mod spares;
pub mod state;
#[cfg(test)]
mod testing;

pub use apply::apply;
pub use assignment::{assignment, news};
pub use clock::Clock;
pub use command::{Command, Op};
pub use level::Level;
pub use outcome::{Blocked, Change, Concerned, Outcome, Reply, WorkloadChange};
pub use plan::plan;
pub use refusal::{Obstacle, Refusal};
pub use replica::Replica;
pub use state::State;
