//! The scheduler's decisions: what may be asked ([`command`]), what is
//! replicated ([`state`]), how a request changes it ([`apply()`]), what to do
//! next ([`plan()`]), which tasks to migrate ([`balance`]), what a node is told ([`assignment()`]), whom the leader
//! hears from ([`liveness`]), and one voter of the Raft group ([`replica`]).
//! Schedulers of different versions agree by a [`level`].
//!
//! Nothing here does I/O or reads a clock: time, seeds and bytes are
//! arguments, results are values. The same commands in the same order make
//! the same state on every replica.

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
