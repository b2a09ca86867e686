//! Benchmarks Dray against baselines (plain CRIU, podman, runc and others), measured in the same
//! run on the same machine.
//!
//! Prints a table and writes `target/bench/report.json`. A run of all cases also generates
//! `docs/measured.md`, its charts and the README's summary. Not every metric has a baseline. When a
//! migration's metric exceeds its design threshold, the benchmark prints a breakdown: either the
//! duration of each step, or memory usage.

mod api;
mod baselines;
mod containers;
mod copies;
mod dirty_tracking;
mod drain;
mod engines;
mod environment;
mod etcd;
mod image;
mod ingress;
mod migrations;
mod network;
mod page;
mod plain_criu;
mod plain_tls;
mod plan;
mod pulls;
mod replicas;
mod report;
mod resets;
mod scale;
mod scrapes;
mod sizes;

use std::cell::LazyCell;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use baselines::EngineBaselines;
use clap::Parser;
use dray_e2e::cluster::repository;
use environment::CpuTicks;
use plan::BenchPlan;
use report::BenchReport;

/// Maximum number of checkpoint/restore runs for each baseline engine.
const MAX_BASELINE_RUNS: u32 = 10;

/// Benchmark Dray against plain CRIU, podman and runc
#[derive(Debug, Parser)]
struct Arguments {
    /// Number of migrations per case
    #[arg(long, default_value_t = 50)]
    runs: u32,
    /// Seconds after which a case starts no more migrations. The cases of migrate with an unlimited
    /// link and up to 1 GiB always complete all runs
    #[arg(long, default_value_t = 180)]
    budget: u64,
    /// Run only benchmarks whose name contains TEXT: a migration case such as 1GiB.50MBps.1gbit, or
    /// migrate, engines, sizes, tracked, resets, containers, replicas, full-node, drain, copies,
    /// network, ingress, pulls, scale, api.small, api.large, scrapes or peers
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Where to save the results after each case, instead of target/bench/report.json
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Measure nothing, and generate the documentation from saved reports. A later report replaces
    /// the results that an earlier one also has
    #[arg(long, value_name = "REPORT", num_args = 1.., conflicts_with_all = ["only", "report"])]
    render: Vec<PathBuf>,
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

    let arguments = Arguments::parse();
    let result =
        if arguments.render.is_empty() { run(&arguments) } else { render(&arguments.render) };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("benchmark failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn render(paths: &[PathBuf]) -> Result<()> {
    let mut report = BenchReport::default();
    for path in paths {
        report.merge(BenchReport::load(path)?);
    }

    page::write(&report, &repository())
}

fn run(arguments: &Arguments) -> Result<()> {
    let default_path = repository().join("target/bench/report.json");
    let plan = BenchPlan {
        runs: arguments.runs,
        budget: Duration::from_secs(arguments.budget),
        only: arguments.only.clone(),
        report_path: arguments.report.clone().unwrap_or(default_path),
    };

    let mut report = BenchReport::default();
    environment::describe(&mut report)?;
    report
        .add_environment("flags", format!("`--runs {} --budget {}`", plan.runs, arguments.budget));

    let ticks_before = CpuTicks::read()?;
    measure(arguments, &plan, &mut report)?;
    let steal_percent = CpuTicks::read()?.steal_percent_since(&ticks_before);
    report.add_environment("steal", format!("{steal_percent:.1} %"));

    report.print();
    report.save(&plan.report_path)?;
    if plan.only.is_empty() {
        page::write(&report, &repository())?;
    }

    let failed = report.failed_cases();
    ensure!(failed.is_empty(), "these cases failed: {}", failed.join(", "));
    Ok(())
}

fn measure(arguments: &Arguments, plan: &BenchPlan, report: &mut BenchReport) -> Result<()> {
    let mut engines = EngineBaselines::default();
    if plan.includes("peers") || migrations::needs_engine_baselines(plan) {
        engines = EngineBaselines::measure(plan.runs.min(MAX_BASELINE_RUNS), report);
    }

    migrations::measure(plan, &engines, report)?;
    engines::measure(plan, report)?;
    sizes::measure(plan, report)?;
    plan.run("tracked", report, dirty_tracking::measure)?;
    plan.run("resets", report, |report| resets::measure(plan, report))?;
    plan.run("replicas", report, |report| replicas::measure(arguments.replicas, report))?;
    plan.run("full-node", report, pulls::full_node::measure)?;
    plan.run("drain", report, |report| drain::measure(arguments.replicas, report))?;
    plan.run("copies", report, copies::measure)?;
    plan.run("network", report, network::measure)?;
    plan.run("ingress", report, ingress::measure)?;
    plan.run("pulls", report, |report| {
        pulls::measure(arguments.image_mb, arguments.image_nodes, plan.runs, report)
    })?;

    let etcd = LazyCell::new(etcd::EtcdWrites::measure);
    for &nodes in &arguments.hollow {
        plan.run(&format!("scale.{nodes}"), report, |report| scale::measure(nodes, &etcd, report))?;
    }
    plan.run("scale.workload", report, |report| scale::measure_largest_workload(&etcd, report))?;

    api::measure(plan, report)?;
    plan.run("scrapes", report, scrapes::measure)?;
    plan.run("containers", report, |report| containers::measure(arguments.containers, report))
}
