//! Random moves of mixed programs with a random fault each, on a real cluster (`make soak`). Prints totals by fault and
//! moment; a failure's seed repeats it, and its logs are kept.

use anyhow::{Context, Result, ensure};
use clap::Parser;
use dray_e2e::cluster::repository;
use dray_e2e::interrupt;
use dray_e2e::soak::{Soak, Tally};
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::ExitCode;

/// Moves programs while everything goes wrong
#[derive(Debug, Parser)]
#[command(
    after_help = "Examples:\n  dray-soak --moves 1000\n  dray-soak --first 4711 --moves 1    # repeats one move"
)]
struct Arguments {
    /// How many moves
    #[arg(long, default_value_t = 50)]
    moves: u64,
    /// The seed of the first one; each further one's is one more
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// Where logs of failures and the totals go
    #[arg(long, value_name = "DIR")]
    keep: Option<PathBuf>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("The soak failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> Result<()> {
    // Soaks with different seeds may run at the same time.
    let name: &str = format!("soak-{}", arguments.first).leak();
    interrupt::takes_down(name)?;
    let keep = arguments.keep.clone().unwrap_or_else(|| repository().join("target/soak"));
    std::fs::create_dir_all(&keep).with_context(|| keep.display().to_string())?;
    let soak = Soak { name, first: arguments.first, moves: arguments.moves, keep: keep.clone() };
    let terminal = std::io::stderr().is_terminal();
    let tally = soak.run(&mut |tally| progress(tally, arguments.moves, terminal))?;
    println!("\n{}\n{}", tally.table(), tally.line());
    let report = keep.join("totals.json");
    std::fs::write(&report, serde_json::to_vec_pretty(&tally.json())?)
        .with_context(|| report.display().to_string())?;
    for failure in &tally.failures {
        println!("\nseed {}: {}", failure.seed, failure.what);
        println!("  logs: {}", keep.join(format!("seed-{}", failure.seed)).display());
    }
    ensure!(tally.failures.is_empty(), "{} of {} moves", tally.failures.len(), tally.moves());
    Ok(())
}

/// A line that changes on a terminal, and one for each ten moves elsewhere.
fn progress(tally: &Tally, of: u64, terminal: bool) {
    if terminal {
        eprint!("\r{} of {of}: {}   ", tally.moves(), tally.line());
    } else if tally.moves().is_multiple_of(10) {
        eprintln!("{} of {of}: {}", tally.moves(), tally.line());
    }
}
