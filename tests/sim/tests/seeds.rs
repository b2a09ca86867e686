//! Runs the simulation for a few seeds and for seeds that once failed. `make campaigns` runs enough
//! seeds to cover every fault.

use std::ops::Range;

use dray_sim::failpoints::{FaultAction, Injection};
use dray_sim::{RunStats, Sweep, run, sweep};

const BATCH_SEEDS: u64 = 220;
/// Maximum number of seed batches to run until the required failpoints are covered.
const BATCHES_MAX: u64 = 3;

/// Seeds that failed in the past, one per line, each with a description of the bug.
const REGRESSIONS: &str = include_str!("../regressions");
/// How many of the newest regression seeds run without `DRAY_FULL_TESTS`. Changes to the simulator
/// have given the older ones other scenarios.
const RECENT_REGRESSIONS: usize = 5;

#[test]
fn seeds_keep_invariants() {
    let total = run_seeds(4..10);
    assert!(total.committed > 0 && total.aborted > 0 && total.writes > 0, "{total:?}");
}

/// No seed violates an invariant, and the seeds together reach the expected coverage.
#[test]
#[ignore = "takes minutes without optimization"]
fn campaign_seeds_cover_all_faults() {
    let mut total = run_seeds(1..BATCH_SEEDS + 1);
    assert_coverage(&total);

    // Which failpoints the migrations reach is random, so more seeds are sometimes needed.
    for block in 1..BATCHES_MAX {
        if uncovered_injection(&total).is_none() {
            break;
        }
        total = total.plus(run_seeds(block * BATCH_SEEDS + 1..(block + 1) * BATCH_SEEDS + 1));
    }

    assert_eq!(uncovered_injection(&total), None, "\n{}", total.injections);
}

fn run_seeds(seeds: Range<u64>) -> RunStats {
    let Sweep { total, failures } = sweep(seeds.clone(), false, |failure| println!("{failure}"));
    assert!(failures.is_empty(), "{} of the seeds {seeds:?} violated an invariant", failures.len());
    total
}

/// Asserts that the runs exercised enough migrations, restores and failovers. Passing without them
/// would prove nothing.
fn assert_coverage(total: &RunStats) {
    assert!(total.committed > 100 && total.aborted > 300 && total.writes > 6_000, "{total:?}");
    assert!(
        total.copied > 100 && total.grouped > 5 && total.fetched > 20 && total.refrozen > 8,
        "{total:?}"
    );
    assert!(
        total.restored > 40 && total.balanced > 10 && total.replaced_schedulers > 50,
        "{total:?}"
    );

    let accidents = total.safeguards;
    assert!(
        accidents.holds > 10 && accidents.quarantines > 2 && accidents.foreign_calls > 10,
        "{total:?}"
    );
    assert!(total.adoptions > 50 && total.missing_volumes < total.adoptions / 2, "{total:?}");

    assert!(total.failovers > 0 && total.volume_migrations > 0, "{total:?}");
}

/// Returns an uncovered injection: a failpoint at which the step never failed, or no agent was
/// killed.
fn uncovered_injection(total: &RunStats) -> Option<Injection> {
    let missing = total.injections.missing();
    missing.into_iter().find(|trap| matches!(trap.action, FaultAction::Fail | FaultAction::Kill))
}

#[test]
fn regression_seeds_pass() {
    let lines = REGRESSIONS.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let seeds = lines.filter_map(|line| line.split_whitespace().next()?.parse().ok());
    let is_full = std::env::var_os("DRAY_FULL_TESTS").is_some();
    let count = if is_full { usize::MAX } else { RECENT_REGRESSIONS };

    for seed in seeds.rev().take(count) {
        if let Err(failure) = run(seed, false) {
            panic!("{failure}");
        }
    }
}

/// The same seed produces the same run, down to the last event.
#[test]
fn runs_are_deterministic() {
    let stats = || run(7, false).map(|stats| (stats.events, stats.ms, stats.writes));
    assert_eq!(stats().ok(), stats().ok());
}
