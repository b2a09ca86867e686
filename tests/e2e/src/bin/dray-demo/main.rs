//! End-to-end demo in four scenarios. First, the load balancer relieves an overloaded node. Second,
//! Redis is migrated to another node and back under a single-connection client, with the Raft
//! leader killed in between. Third, PostgreSQL is drained off a node and back under pgbench.
//! Fourth, every node reboots under load.

mod balancing;
mod chart;
mod database;
mod reboot;
mod redis;
mod scenario;
mod table;

use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use dray_e2e::cluster::{Cluster, ClusterSize, built_binaries_dir, with_cluster};
use dray_e2e::interrupt;
use scenario::ScenarioResult;

const NAME: &str = "demo";
const SIZE: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };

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
    interrupt::teardown_on_signal(NAME)?;
    let started = Instant::now();
    let log = |text: &str| println!("[{:5.1} s] {text}", started.elapsed().as_secs_f32());
    log(if cfg!(debug_assertions) {
        "debug build: freezes take about twice as long as with `make demo RELEASE=1`"
    } else {
        "release build"
    });

    let balanced = balancing::run(NAME, &log)?;
    log("clusterctl local up: starting a cluster of 3 schedulers and 3 nodes");
    let mut results = Vec::new();
    let mut rebooted = String::new();

    with_cluster(NAME, SIZE, |cluster| {
        let console = scenario::serve_console(cluster, &log)?;
        results = run_migration_scenarios(cluster, &log)?;
        rebooted = reboot::run(cluster, &log)?;
        drop(console);

        if std::env::args().any(|argument| argument == "--keep") {
            print_summary(&balanced, &results, &rebooted);
            return exit_and_keep(cluster);
        }

        Ok(())
    })?;

    log("cleaned up: no processes, namespaces, mounts, cgroups, network links or addresses are \
         left behind");
    print_summary(&balanced, &results, &rebooted);

    Ok(())
}

fn print_summary(balanced: &str, results: &[ScenarioResult], rebooted: &str) {
    println!("\nSummary (all checks passed):\n{balanced}");
    for act in results.iter() {
        println!("{}", act.summary_item());
    }
    println!("{rebooted}");
}

/// Exits without the teardown, so that the cluster stays up.
fn exit_and_keep(cluster: &Cluster) -> Result<()> {
    cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
    let dir = cluster.dir().display();
    let binaries = built_binaries_dir()?;
    println!(
        "\nThe cluster is still up:\n  export DRAY_LOCAL_DIR={dir} PATH={}:$PATH",
        binaries.display()
    );
    println!(
        "  clusterctl ui            # the web console\n  clusterctl local down    # removes the cluster"
    );
    std::process::exit(0)
}

/// Runs the Redis and PostgreSQL scenarios, prints their statistics and verifies the results.
fn run_migration_scenarios(
    cluster: &mut Cluster,
    log: &dyn Fn(&str),
) -> Result<Vec<ScenarioResult>> {
    let first = redis::run(cluster, log)?;
    cluster.up().context("failed to restart the killed scheduler")?;
    let second = database::run(cluster, log)?;
    let results = vec![first, second];
    println!("\n{}", table::build(&results));
    for act in results.iter() {
        println!("{}", act.counts_line());
    }

    println!();
    results.iter().try_for_each(ScenarioResult::verify)?;
    Ok(results)
}
