//! End-to-end demo in three scenarios. First, the load balancer relieves an overloaded node. Second, Redis is
//! migrated to another node and back under a single-connection client, with the Raft leader killed in
//! between. Third, PostgreSQL is drained off a node and back under pgbench.

mod act;
mod balancing;
mod chart;
mod database;
mod redis;
mod table;

use act::Act;
use anyhow::{Context, Result};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::interrupt;
use std::process::ExitCode;
use std::time::Instant;

const NAME: &str = "demo";
const SIZE: Size = Size { schedulers: 3, nodes: 3 };

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\ndemo failed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    interrupt::takes_down(NAME)?;
    let began = Instant::now();
    let say = |text: &str| println!("[{:5.1} s] {text}", began.elapsed().as_secs_f32());
    let balanced = balancing::perform(NAME, &say)?;
    say("clusterctl local up: starting a cluster of 3 schedulers and 3 nodes");
    let mut acts = Vec::new();
    with(NAME, SIZE, |cluster| {
        acts = show(cluster, &say)?;
        Ok(())
    })?;
    say("cleaned up: no processes, namespaces, mounts, cgroups, network links or addresses are left behind");
    println!("\nSummary (all checks passed):\n{balanced}");
    acts.iter().for_each(|act| println!("{}", act.shown()));
    Ok(())
}

/// Runs the Redis and PostgreSQL scenarios, prints their statistics and verifies the results.
fn show(cluster: &mut Cluster, say: &dyn Fn(&str)) -> Result<Vec<Act>> {
    let first = redis::perform(cluster, say)?;
    cluster.up().context("failed to restart the killed scheduler")?;
    let second = database::perform(cluster, say)?;
    let acts = vec![first, second];
    println!("\n{}", table::of(&acts));
    acts.iter().for_each(|act| println!("{}", act.counted()));
    println!();
    acts.iter().try_for_each(Act::judge)?;
    Ok(acts)
}
