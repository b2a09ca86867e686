//! Soak test (`make soak`): random migrations of mixed workloads on a real cluster, each with a
//! random injected fault. Prints totals by fault and injection point. A failure can be reproduced
//! from its seed, and its logs are kept.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use dray_e2e::cluster::{Cluster, repository, with_machines};
use dray_e2e::shop::INGRESS_TASK;
use dray_e2e::soak::{Soak, SoakResults};
use dray_e2e::unattended::{self, MachineFault, UsageHistory};
use rand::rngs::Xoshiro256PlusPlus;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// No fault of `--unattended` restarts the first machine's daemons, so that a leak in them adds up.
const SPARED_NODE: &str = "node-1";
const SPARED_SCHEDULER: &str = "scheduler-1";

/// Run random migrations with random fault injection
#[derive(Debug, Parser)]
#[command(
    after_help = "Examples:\n  dray-soak --migrations 1000\n  dray-soak --first 4711 --migrations 1    # reproduce one migration"
)]
struct Arguments {
    /// Number of migrations
    #[arg(long, default_value_t = 50)]
    migrations: u64,
    /// Seed of the first migration; each later migration uses the next seed
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Engine of the migrations
    #[arg(long, default_value = "auto", value_parser = ["auto", "criu", "prerestore"])]
    engine: String,
    /// Directory for the totals and the logs of failed migrations
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
    /// Instead, leave three machines alone for this long, under faults of power, disks, links,
    /// agents and firewalls
    #[arg(long, value_name = "MINUTES")]
    unattended: Option<u64>,
    /// The faults of --unattended (default: all)
    #[arg(long, value_delimiter = ',', requires = "unattended")]
    faults: Vec<MachineFault>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("soak test failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    // Soak tests with different seeds may run concurrently.
    let name = format!("soak-{}", arguments.first);
    if let Some(minutes) = arguments.unattended {
        let faults = if arguments.faults.is_empty() {
            MachineFault::value_variants()
        } else {
            &arguments.faults
        };
        return run_unattended(&name, arguments.first, faults, Duration::from_secs(60 * minutes));
    }

    let keep = arguments.keep.clone().unwrap_or_else(|| repository().join("target/soak"));
    std::fs::create_dir_all(&keep).with_context(|| keep.display().to_string())?;
    let soak = Soak {
        name,
        first_seed: arguments.first,
        migrations: arguments.migrations,
        engine: arguments.engine.clone(),
        output_dir: keep.clone(),
    };

    let terminal = std::io::stderr().is_terminal();
    let tally = soak.run(&mut |tally| progress(tally, arguments.migrations, terminal))?;
    println!("\n{}\n{}", tally.table(), tally.summary());

    let report = keep.join("totals.json");
    std::fs::write(&report, serde_json::to_vec_pretty(&tally.json())?)
        .with_context(|| report.display().to_string())?;

    for failure in &tally.failures {
        println!("\nseed {}: {}", failure.seed, failure.message);
        println!("  logs: {}", keep.join(format!("seed-{}", failure.seed)).display());
    }

    ensure!(
        tally.failures.is_empty(),
        "{} of {} migrations failed their checks",
        tally.failures.len(),
        tally.total()
    );

    Ok(())
}

/// Leaves three machines alone under faults, and fails if their use of a resource grows.
fn run_unattended(
    name: &str,
    seed: u64,
    faults: &[MachineFault],
    duration: Duration,
) -> Result<()> {
    with_machines(name, |cluster| {
        unattended::deploy(cluster)?;
        let spared_pids = (cluster.pid(SPARED_NODE)?, cluster.pid(SPARED_SCHEDULER)?);

        let mut history = UsageHistory::default();
        let endured = inject_faults(cluster, seed, faults, duration, &mut history);
        println!("\n{}", history.table());
        endured?;

        let leaks = history.leaks();
        ensure!(leaks.is_empty(), "the use of resources has grown:\n{}", leaks.join("\n"));
        ensure!(
            spared_pids == (cluster.pid(SPARED_NODE)?, cluster.pid(SPARED_SCHEDULER)?),
            "{SPARED_NODE} or {SPARED_SCHEDULER} has restarted, although no fault has killed it"
        );

        Ok(())
    })
}

/// Injects every given kind of fault in each round, in an order and on machines that the seed
/// decides. Records the cluster's use of resources after each recovery.
fn inject_faults(
    cluster: &Cluster,
    seed: u64,
    faults: &[MachineFault],
    duration: Duration,
    history: &mut UsageHistory,
) -> Result<()> {
    unattended::record_usage(cluster, history)?;

    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let mut faults = faults.to_vec();
    let end = Instant::now() + duration;
    while Instant::now() < end {
        faults.shuffle(&mut rng);
        for &fault in faults.iter().take_while(|_| Instant::now() < end) {
            let task = if rng.random_bool(0.5) { unattended::DATABASE_TASK } else { INGRESS_TASK };
            let mut node = cluster.task(task)?.node;
            if node == SPARED_NODE && fault.restarts_daemons() {
                node = format!("node-{}", rng.random_range(2..=3_u32));
            }

            let tasks: Vec<_> = cluster
                .tasks()?
                .into_iter()
                .filter(|task| task.node == node)
                .map(|task| task.name)
                .collect();
            println!("{fault:?} on {node}, with {}", tasks.join(", "));
            println!("  {}", unattended::endure(cluster, fault, &node)?);
            unattended::record_usage(cluster, history)?;
        }
    }

    Ok(())
}

/// Prints progress: updated in place on a terminal, otherwise one line per ten migrations.
fn progress(tally: &SoakResults, of: u64, terminal: bool) {
    if terminal {
        eprint!("\r{} of {of}: {}   ", tally.total(), tally.summary());
    } else if tally.total().is_multiple_of(10) {
        eprintln!("{} of {of}: {}", tally.total(), tally.summary());
    }
}
