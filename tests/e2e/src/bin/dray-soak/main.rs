//! Soak test (`make soak`): random migrations of mixed workloads on a real cluster, each with a random
//! injected fault. Prints totals by fault and injection point. A failure can be reproduced from its seed, and
//! its logs are kept.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use dray_e2e::cluster::repository;
use dray_e2e::interrupt;
use dray_e2e::soak::{Soak, SoakResults};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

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
    /// Directory for the totals and the logs of failed migrations
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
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
    let name: &str = format!("soak-{}", arguments.first).leak();
    interrupt::teardown_on_signal(name)?;
    let keep = arguments.keep.clone().unwrap_or_else(|| repository().join("target/soak"));
    std::fs::create_dir_all(&keep).with_context(|| keep.display().to_string())?;
    let soak = Soak {
        name,
        first_seed: arguments.first,
        migrations: arguments.migrations,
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

/// Prints progress: updated in place on a terminal, otherwise one line per ten migrations.
fn progress(tally: &SoakResults, of: u64, terminal: bool) {
    if terminal {
        eprint!("\r{} of {of}: {}   ", tally.total(), tally.summary());
    } else if tally.total().is_multiple_of(10) {
        eprintln!("{} of {of}: {}", tally.total(), tally.summary());
    }
}
