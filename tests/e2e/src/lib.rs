//! Runs complete clusters of the real binaries on this machine, for the end-to-end tests, the demo
//! and the benchmark.
//!
//! - [`cluster`] starts and stops a cluster through `clusterctl local`.
//! - [`client`] is a Redis client that must see no errors during migrations.
//! - [`cluster::faults`] injects faults at known points, and [`link`] limits the nodes' bandwidth.
//! - [`load`] packages and queries `dray-load`, a workload that verifies its own state.
//! - [`soak`] runs random migrations with random faults.
//! - [`app_fixture`] runs a real application with a client container, and [`postgres`] verifies
//!   PostgreSQL with pgbench and SQL.
//! - [`side_effects`] checks that inspecting or copying a task leaves it as it was.
//! - [`cluster::audit`] checks what actually runs on the nodes, independently of what the cluster
//!   reports.
//! - [`cluster::leaks`] compares the host's resources before and after a test.
//!
//! The harness doesn't sleep for results: [`wait`] polls a condition until a deadline.

#![allow(clippy::missing_errors_doc, reason = "any error fails the test")]

pub mod app_fixture;
pub mod background;
pub mod churn;
pub mod client;
pub mod cluster;
pub mod identifiers;
pub mod link;
pub mod load;
pub mod manifest;
pub mod outside;
pub mod postgres;
mod privacy;
pub mod process;
pub mod promise;
pub mod registry;
pub mod shop;
pub mod side_effects;
pub mod soak;
pub mod speed;
pub mod talk;
pub mod unattended;
pub mod view;
pub mod wait;

/// Chooses how much load or how many repetitions a test uses: `short` by default, and `full` if
/// `DRAY_FULL_TESTS` is set, as in `make test-all`.
pub fn short_or_full<T>(short: T, full: T) -> T {
    if std::env::var_os("DRAY_FULL_TESTS").is_some() { full } else { short }
}

/// Returns how often a campaign or an application's test migrates its task:
/// `DRAY_CAMPAIGN_MIGRATIONS`, or `default`.
pub fn migration_count(default: usize) -> anyhow::Result<usize> {
    Ok(std::env::var("DRAY_CAMPAIGN_MIGRATIONS").map_or(Ok(default), |count| count.parse())?)
}
