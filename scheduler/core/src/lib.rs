//! The scheduler's decision logic: commands ([`command`]), the replicated state ([`state`]), the
//! state machine ([`apply()`]), the planner ([`plan()`]), load balancing ([`balance`]), node
//! assignments ([`assignment()`]), failure detection ([`liveness`]), and a Raft voter
//! ([`consensus`]). Schedulers of different releases agree on a cluster version ([`version`]).
//!
//! This crate does no I/O and reads no clock: time, seeds and bytes are arguments, and results are
//! values. The same commands in the same order produce the same state on every scheduler.

#![forbid(unsafe_code)]
#![warn(clippy::wildcard_enum_match_arm)]

pub mod admission;
pub mod apply;
pub mod assignment;
pub mod backups;
pub mod balance;
pub mod checkpoints;
pub mod clock;
pub mod codec;
pub mod command;
pub mod conditions;
pub mod consensus;
mod disruption_budget;
pub mod floating_ips;
pub mod hash;
pub mod ingress;
pub mod liveness;
pub mod load;
pub mod maintenance;
pub mod membership;
mod migration_group;
pub mod outcome;
pub mod place;
pub mod plan;
pub mod quota;
pub mod refusal;
pub mod signal;
pub mod spec_version;
pub mod state;
#[cfg(test)]
mod testing;
pub mod trust;
pub mod upgrade;
pub mod version;
pub mod volume_replication;
pub mod witness;

pub use apply::apply;
pub use assignment::{assignment, diff_to_send};
pub use clock::Clock;
pub use command::{Command, Op};
pub use consensus::RaftReplica;
pub use migration_group::Lane;
pub use outcome::{AffectedNodes, BlockedTask, Change, Outcome, Reply, WorkloadChange};
pub use plan::plan;
pub use refusal::{PlacementBlocker, Refusal};
pub use state::State;
pub use version::ClusterVersion;
