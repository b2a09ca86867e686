//! Whole clusters of the real binaries on this machine, for tests, the demo
//! and the figures.
//!
//! [`cluster`] starts and stops one through `clusterctl local`; [`client`] is
//! the Redis client that must not notice anything; [`faults`] breaks things at
//! a known point, and [`link`] slows nodes' links down; [`load`] is a program that knows what every byte of it must be,
//! and its client; [`soak`] moves all of them while everything goes wrong; [`stage`] has a real program and its client's
//! container, and [`postgres`] what pgbench and SQL say of one; [`audit`] looks at what really runs, past everything the
//! cluster says of itself; [`leaks`] compares the machine before and after.
//!
//! Nothing here sleeps for a result: [`wait`] polls for a condition until a
//! deadline.

pub mod client;
pub mod cluster;
pub mod criu_log;
pub mod dialling;
pub mod interrupt;
pub mod link;
pub mod load;
pub mod manifest;
pub mod postgres;
mod privacy;
pub mod process;
pub mod registry;
pub mod soak;
pub mod speed;
pub mod stage;
pub mod talk;
pub mod view;
pub mod wait;
