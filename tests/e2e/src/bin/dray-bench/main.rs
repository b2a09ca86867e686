//! Figures beside a peer's, measured in the same run on the same machine.
//!
//! Prints a table and writes `target/bench/report.json`. A figure without a
//! peer has no baseline. Where a bar of the design is missed, it tells where
//! the time goes: the steps of the migrations, and of one more the stretches
//! of CRIU's own logs (kept in `target/bench/criu`); or what is in memory.

mod by_hand;
mod containers;
mod copies;
mod etcd;
mod image;
mod migrations;
mod network;
mod peers;
mod pulls;
mod replicas;
mod report;
mod resets;
mod scale;
mod tracked;

use anyhow::Result;
use clap::Parser;
use dray_e2e::interrupt;
use migrations::Plan;
use peers::Engines;
use report::Report;
use std::process::ExitCode;
use std::time::Duration;

/// Checkpoints of each other engine.
const PEERS: u32 = 10;

/// Measures Dray beside plain CRIU, podman and runc
#[derive(Debug, Parser)]
struct Arguments {
    /// Migrations of each kind
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// Seconds after which a kind of migration over a limited link, or of more
    /// than 1 GiB, begins no other; the others always have all their runs
    #[arg(long, default_value_t = 180)]
    budget: u64,
    /// Only what has this in its name: a migration as 1GiB.50MBps.1gbit, tracked,
    /// resets, containers, replicas, copies, network, pulls, scale or peers
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// How many containers, one after the other
    #[arg(long, default_value_t = 50)]
    containers: u32,
    /// How many replicas at once
    #[arg(long, default_value_t = 50)]
    replicas: u32,
    /// Megabytes of the image that is pulled; it has 40 files for each
    #[arg(long, default_value_t = 500)]
    image_mb: usize,
    /// How many nodes get that image at once
    #[arg(long, default_value_t = 10)]
    image_nodes: u8,
    /// Sizes of clusters of hollow nodes
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_values_t = [100, 1_000, 5_000])]
    hollow: Vec<u32>,
}

fn main() -> ExitCode {
    // Shims are re-execs of this program, and must stay single-threaded.
    if let Some(code) = container_runtime::dispatch(std::env::args_os()) {
        return code;
    }
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("The bench failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    interrupt::takes_down("bench")?;
    let mut report = Report::default();
    let budget = Duration::from_secs(arguments.budget);
    let plan = Plan { runs: arguments.runs, budget, only: arguments.only.clone() };
    let mut engines = Engines::default();
    if plan.includes("peers") || migrations::beside_engines(&plan) {
        engines = Engines::measure(arguments.runs.min(PEERS), &mut report);
    }
    migrations::measure(&plan, &engines, &mut report)?;
    if plan.includes("tracked") {
        tracked::measure(&mut report)?;
    }
    if plan.includes("resets") {
        resets::measure(&plan, &mut report)?;
    }
    if plan.includes("replicas") {
        replicas::measure(arguments.replicas, &mut report)?;
    }
    if plan.includes("copies") {
        copies::measure(&mut report)?;
    }
    if plan.includes("network") {
        network::measure(&mut report)?;
    }
    if plan.includes("pulls") {
        pulls::measure(arguments.image_mb, arguments.image_nodes, arguments.runs, &mut report)?;
    }
    if plan.includes("scale") {
        let etcd = etcd::Writes::measure();
        arguments.hollow.iter().try_for_each(|nodes| scale::measure(*nodes, &etcd, &mut report))?;
    }
    if plan.includes("containers") {
        containers::measure(arguments.containers, &mut report)?;
    }
    report.write()
}
