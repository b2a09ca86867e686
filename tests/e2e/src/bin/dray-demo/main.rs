//! End-to-end demo in four scenarios. First, Redis is migrated to another node and back under a
//! single-connection client, with the Raft leader killed in between. Second, PostgreSQL is drained
//! off a node and back under pgbench. Third, the load balancer relieves an overloaded node. Fourth,
//! every node reboots under load.

mod balancing;
mod chart;
mod database;
mod interrupt;
mod outcome;
mod reboot;
mod redis;
mod scenario;
mod table;
mod traffic;

use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use dray_e2e::cluster::{Cluster, ClusterSize, built_binaries_dir, repository, with_cluster};
use scenario::ScenarioResult;

const NAME: &str = "demo";
const SIZE: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
const STARTING: &str = "clusterctl local up: starting a cluster of 3 schedulers and 3 nodes";
const NEXT_STEPS: &str = "  clusterctl image import target/images/redis.tar
  clusterctl apply -f examples/redis.yaml
  clusterctl migrate redis-0

`clusterctl ui` serves the web console, and `clusterctl local down` removes the cluster.
\"A short tour\" in README.md has more commands, and docs/tutorial.md explains them.";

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

    let mut summary = Vec::new();
    log(STARTING);
    with_cluster(NAME, SIZE, |cluster| {
        let _console = scenario::serve_console(cluster, &log)?;
        let results = run_migration_scenarios(cluster, &log)?;
        summary.extend(results.iter().map(ScenarioResult::summary_item));
        Ok(())
    })?;

    summary.push(balancing::run(NAME, &log)?);

    log(STARTING);
    with_cluster(NAME, SIZE, |cluster| {
        let console = scenario::serve_console(cluster, &log)?;
        summary.push(reboot::run(cluster, &log)?);
        drop(console);

        if std::env::args().any(|argument| argument == "--keep") {
            print_summary(&summary);
            return exit_and_keep(cluster);
        }

        Ok(())
    })?;

    log("cleaned up: no processes, namespaces, mounts, cgroups, network links or addresses are \
         left behind");
    print_summary(&summary);
    print_next_steps(None)
}

fn print_summary(items: &[String]) {
    println!("\nSummary (no client saw an error, and no write was lost):\n{}", items.join("\n"));
}

/// Exits without the teardown, so that the cluster stays up.
fn exit_and_keep(cluster: &mut Cluster) -> Result<()> {
    cluster.ctl(&["rebalance", "settings", "--mode", "auto"])?;
    print_next_steps(Some(cluster.dir()))?;
    cluster.stop_watchdog();
    std::process::exit(0)
}

/// Prints commands to try, on the cluster in `kept_dir` or else on a new one.
fn print_next_steps(kept_dir: Option<&Path>) -> Result<()> {
    // sudo replaces PATH, so `sudo clusterctl` wouldn't find the binary.
    println!("\nWhat to try next. A local cluster needs root, so run `sudo -s` first, and then:\n");
    println!("  cd \"{}\"", repository().canonicalize()?.display());
    println!("  export PATH=\"{}:$PATH\"", built_binaries_dir()?.display());
    match kept_dir {
        Some(dir) => {
            println!(
                "  export DRAY_LOCAL_DIR={}    # the demo's cluster is still up",
                dir.display()
            );
        }
        None => println!("  clusterctl local up"),
    }

    println!("{NEXT_STEPS}");
    Ok(())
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
