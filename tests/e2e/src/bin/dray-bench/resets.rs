//! Counts connection errors of clients that keep connecting and disconnecting while their server is migrated
//! back and forth.

use crate::migrations::Plan;
use crate::report::Report;
use anyhow::{Context, Result};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::load;
use std::time::{Duration, Instant};

const SIZE: Size = Size { schedulers: 3, nodes: 3 };
/// Number of connections after which the benchmark stops.
const CALLS: u64 = 10_000;
const CLIENTS: usize = 16;

/// Migrates the server until the clients have made enough connections or the time budget runs out.
pub(crate) fn measure(plan: &Plan, report: &mut Report) -> Result<()> {
    let mut seen = (0.0, 0.0, 0.0);
    with("bench", SIZE, |cluster| {
        cluster.import_load()?;
        cluster.apply(&load("load", 1, &["--mib=16"], 160, "{ timeout: 1m }"))?;
        seen = called(cluster, plan.budget)?;
        Ok(())
    })?;
    let (calls, errors, moves) = seen;
    report.add("resets.calls", "", calls);
    report.add("resets.migrations", "", moves);
    report.add("resets.errors", "", errors);
    report.exceeds("resets.errors", 0.0);
    Ok(())
}

/// Returns the number of connections, errors and migrations.
fn called(cluster: &Cluster, budget: Duration) -> Result<(f64, f64, f64)> {
    let home = cluster.running("load-0")?.node;
    let mut others = cluster.node_names().into_iter().filter(|node| *node != home);
    let (away, watcher) = (others.next().context("cluster needs a second node")?, others.next().context("cluster needs a third node")?);
    let dialling = cluster.dialling("load-0", &watcher, CLIENTS)?;
    let (mut moves, began) = (0_u32, Instant::now());
    while dialling.calls() < CALLS && began.elapsed() < budget {
        cluster.moved("load-0", if moves.is_multiple_of(2) { &away } else { &home })?;
        moves += 1;
    }
    let calls = u32::try_from(dialling.calls())?;
    let errors = dialling.stop();
    errors.iter().take(5).for_each(|error| println!("{error}"));
    Ok((f64::from(calls), f64::from(u32::try_from(errors.len())?), f64::from(moves)))
}
