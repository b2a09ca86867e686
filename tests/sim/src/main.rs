//! Runs the cluster simulation for a range of seeds: `dray-sim --seeds 10000 --first 1`.

#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::time::Instant;

use dray_sim::failpoints::Injection;
use dray_sim::{Sweep, sweep};

const USAGE: &str = "usage: dray-sim [--seeds N] [--first SEED] [--trace]";

/// With at least this many seeds, every fault action must have been injected at every migration
/// failpoint.
const FULL_COVERAGE_SEEDS: u64 = 10_000;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match parse(&arguments) {
        Some((first, seeds, trace)) => run_all(first, seeds, trace),
        None => {
            eprintln!("{USAGE}");
            ExitCode::from(2)
        }
    }
}

fn parse(arguments: &[String]) -> Option<(u64, u64, bool)> {
    let mut first = 1;
    let mut seeds = None;
    let mut trace = false;
    let mut words = arguments.iter();
    while let Some(word) = words.next() {
        match word.as_str() {
            "--seeds" => seeds = Some(words.next()?.parse().ok()?),
            "--first" => first = words.next()?.parse().ok()?,
            "--trace" => trace = true,
            _ => return None,
        }
    }

    Some((first, seeds.unwrap_or(1), trace))
}

fn run_all(first: u64, seeds: u64, trace: bool) -> ExitCode {
    let started = Instant::now();
    let Sweep { total, failures } =
        sweep(first..first.saturating_add(seeds), trace, |failure| println!("{failure}"));
    let took = started.elapsed();
    let each = took.as_secs_f64() * 1000.0 / seeds.max(1) as f64;
    println!("{}", total.injections);

    println!(
        "{seeds} seeds, {} failed, {:.1} s, {each:.1} ms each: {total:?}",
        failures.len(),
        took.as_secs_f64()
    );

    let missing = if seeds < FULL_COVERAGE_SEEDS { Vec::new() } else { total.injections.missing() };
    for Injection { point, action } in &missing {
        println!("not covered: failpoint {} was never injected with {action:?}", point.name());
    }

    if failures.is_empty() && missing.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
