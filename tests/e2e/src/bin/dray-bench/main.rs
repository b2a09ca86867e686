//! Benchmarks Dray against baselines (plain CRIU, podman, runc and others), measured in the same
//! run on the same machine.
//!
//! Prints a table and writes `target/bench/report.json`. Not every metric has a baseline. When a
//! metric exceeds its design threshold, the benchmark prints a breakdown: either the duration of
//! each migration step plus the longest gaps in CRIU's logs from one extra migration (saved in
//! `target/bench/criu`), or memory usage.

mod api;
mod baselines;
mod containers;
mod copies;
mod dirty_tracking;
mod drain;
mod engines;
mod etcd;
mod image;
mod ingress;
mod migrations;
mod network;
mod plain_criu;
mod plain_tls;
mod pulls;
mod replicas;
mod report;
mod resets;
mod scale;
mod scrapes;
mod sizes;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use baselines::EngineBaselines;
use clap::Parser;
use dray_e2e::interrupt;
use migrations::BenchPlan;
use report::BenchReport;

/// Maximum number of checkpoint/restore runs for each baseline engine.
const MAX_BASELINE_RUNS: u32 = 10;

/// Benchmark Dray against plain CRIU, podman and runc
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of migrations per case
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// Time budget in seconds for each case with a rate-limited link or more than 1 GiB of memory;
    /// other cases always complete all runs
    #[arg(long, default_value_t = 180)]
    budget: u64,
    /// Run only benchmarks whose name contains TEXT: a migration case such as 1GiB.50MBps.1gbit, or
    /// engines, sizes, tracked, resets, containers, replicas, full-node, drain, copies, network,
    /// ingress, pulls, scale, api.small, api.large, scrapes or peers
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Number of containers to run sequentially
    #[arg(long, default_value_t = 50)]
    containers: u32,
    /// Number of replicas to start at once, and to drain
    #[arg(long, default_value_t = 50)]
    replicas: u32,
    /// Size of the pulled image in MB (40 files per MB)
    #[arg(long, default_value_t = 500)]
    image_mb: usize,
    /// Number of nodes that pull the image concurrently
    #[arg(long, default_value_t = 10)]
    image_nodes: u8,
    /// Cluster sizes for the scale benchmark, in hollow (simulated) nodes
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_values_t = [100, 1_000, 5_000])]
    hollow: Vec<u32>,
}

fn main() -> ExitCode {
    // Shims are re-execs of this binary, and must stay single-threaded.
    if let Some(code) = dray_runtime::dispatch(std::env::args_os()) {
        return code;
    }

    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("benchmark failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    interrupt::teardown_on_signal("bench")?;
    let mut report = BenchReport::default();
    let ticks_before = cpu_ticks()?;
    let budget = Duration::from_secs(arguments.budget);
    let plan = BenchPlan { runs: arguments.runs, budget, only: arguments.only.clone() };
    let mut engines = EngineBaselines::default();
    if plan.includes("peers") || migrations::needs_engine_baselines(&plan) {
        engines = EngineBaselines::measure(arguments.runs.min(MAX_BASELINE_RUNS), &mut report);
    }

    migrations::measure(&plan, &engines, &mut report)?;
    engines::measure(&plan, &mut report)?;
    sizes::measure(&plan, &mut report)?;
    if plan.includes("tracked") {
        dirty_tracking::measure(&mut report)?;
    }
    if plan.includes("resets") {
        resets::measure(&plan, &mut report)?;
    }
    if plan.includes("replicas") {
        replicas::measure(arguments.replicas, &mut report)?;
    }
    if plan.includes("full-node") {
        pulls::full_node::measure(&mut report)?;
    }
    if plan.includes("drain") {
        drain::measure(arguments.replicas, &mut report)?;
    }
    if plan.includes("copies") {
        copies::measure(&mut report)?;
    }
    if plan.includes("network") {
        network::measure(&mut report)?;
    }
    if plan.includes("ingress") {
        ingress::measure(&mut report)?;
    }
    if plan.includes("pulls") {
        pulls::measure(arguments.image_mb, arguments.image_nodes, arguments.runs, &mut report)?;
    }

    if plan.includes("scale") {
        let etcd = etcd::EtcdWrites::measure();
        for nodes in arguments.hollow.iter() {
            scale::measure(*nodes, &etcd, &mut report)?;
        }
        scale::measure_largest_workload(&etcd, &mut report)?;
    }

    api::measure(&plan, &mut report)?;
    if plan.includes("scrapes") {
        scrapes::measure(&mut report)?;
    }
    if plan.includes("containers") {
        containers::measure(arguments.containers, &mut report)?;
    }

    let ticks: Vec<f64> =
        cpu_ticks()?.iter().zip(ticks_before).map(|(now, before)| now - before).collect();
    report.add(
        "machine.steal_time",
        "%",
        100.0 * ticks.last().unwrap_or(&0.0) / ticks.iter().sum::<f64>(),
    );

    report.write()
}

/// Returns the time that all CPUs have spent in each state, with steal time last (proc_stat(5)).
fn cpu_ticks() -> Result<Vec<f64>> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    Ok(stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?)
}
