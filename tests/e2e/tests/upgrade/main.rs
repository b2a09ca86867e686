//! Rolling upgrade of a running cluster, one machine at a time, while a client stays connected to a
//! migrating task (`make test-upgrade`).
//!
//! One test starts from the binaries of an earlier commit. In the other, today's binaries simulate
//! the next release (see `dray_proto::version`), so that the cluster version rises.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::CounterClient;
use dray_e2e::cluster::{Cluster, ClusterSize, built_binaries_dir, with_binaries, with_cluster};
use dray_e2e::manifest::{COUNTER_SCRIPT, redis, shell};
use dray_e2e::wait;

const THREE_MACHINES: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn rolling_upgrade_from_an_earlier_commit() -> Result<()> {
    let earlier = std::env::var_os("DRAY_EARLIER_BINARIES").context("run `make test-upgrade`")?;
    let earlier = PathBuf::from(earlier);
    let current = built_binaries_dir()?;

    with_binaries("upgrade-earlier", THREE_MACHINES, &earlier, |cluster| {
        let client = start_load(cluster)?;

        for machine in cluster.node_names() {
            check_runs_from(cluster, &machine, &earlier)?;
            cluster.use_binaries(&current);
            upgrade(cluster, &machine)?;
            check_runs_from(cluster, &machine, &current)?;

            // The earlier `clusterctl` must keep working. While the nodes differ, each round of
            // migrations goes from an old agent to a new one, and from a new one to an old one.
            cluster.use_binaries(&earlier);
            for engine in [Some("criu"), None] {
                cluster.use_engine(engine);
                migrate_to_every_node(cluster, &client)
                    .with_context(|| format!("engine {engine:?}, after upgrading {machine}"))?;
            }
        }

        cluster.use_binaries(&current);
        stop_load(client)
    })
}

#[test]
fn rolling_upgrade_under_load() -> Result<()> {
    with_cluster("upgrade", THREE_MACHINES, |cluster| {
        let client = start_load(cluster)?;
        cluster.simulate_next_release(true);
        for machine in cluster.node_names() {
            ensure!(
                cluster_version(cluster)? == 1,
                "the cluster version increased before {machine} was upgraded"
            );
            upgrade(cluster, &machine)?;
            migrate_to_every_node(cluster, &client)
                .with_context(|| format!("after upgrading {machine}"))?;
        }

        wait_for_next_version(cluster)?;
        migrate_to_every_node(cluster, &client).context("at the new cluster version")?;
        check_old_agent_is_rejected(cluster, &client)?;

        stop_load(client)
    })
}

/// Starts a container on each node, Redis, and a client of Redis.
fn start_load(cluster: &Cluster) -> Result<CounterClient> {
    cluster.import("busybox")?;
    cluster.import("redis")?;
    cluster.apply(&shell("counter", 3, COUNTER_SCRIPT))?;
    cluster.apply(&redis(1, "20s"))?;
    cluster.wait_running("redis-0")?;

    cluster.start_counter("redis-0", "node-3")
}

/// Stops the client, and checks that it got every reply over its one connection.
fn stop_load(client: CounterClient) -> Result<()> {
    let tally = client.stop();
    ensure!(
        tally.errors.is_empty() && tally.last == tally.requests,
        "client errors or wrong count: {tally:?}"
    );
    println!("{} replies over one connection", tally.requests);

    Ok(())
}

/// Checks that a daemon's binary is in `dir`.
fn check_runs_from(cluster: &Cluster, daemon: &str, dir: &Path) -> Result<()> {
    let binary = std::fs::read_link(format!("/proc/{}/exe", cluster.pid(daemon)?))?;
    let dir = dir.canonicalize()?;
    ensure!(binary.parent() == Some(dir.as_path()), "{daemon} runs {}", binary.display());
    Ok(())
}

/// Restarts a machine's scheduler and agent, and waits until all nodes are ready.
fn upgrade(cluster: &Cluster, machine: &str) -> Result<()> {
    cluster.restart(&machine.replace("node", "scheduler"))?;
    cluster.restart(machine)?;
    wait::until_ok("all nodes to be ready", WAIT_TIMEOUT, || {
        ensure!(
            cluster.nodes()?.iter().all(|node| node.liveness == "ready"),
            "{:?}",
            cluster.nodes()?
        );
        Ok(())
    })
}

/// Migrates Redis to each node, checking that the connected client keeps working and that new
/// connections reach Redis.
fn migrate_to_every_node(cluster: &Cluster, client: &CounterClient) -> Result<()> {
    for target in cluster.node_names() {
        let source = cluster.wait_running("redis-0")?.node;
        if source != target {
            let moved = cluster
                .migrate_and_wait("redis-0", &target)
                .with_context(|| format!("{source} → {target}"))?;
            println!("{source} → {target}: frozen for {} ms", moved.freeze_us / 1000);
        }

        client.wait_for_progress(WAIT_TIMEOUT)?;
        check_reachable(cluster).with_context(|| format!("redis-0 is on {target}"))?;
    }

    Ok(())
}

/// Checks that the containers started before the upgrade, one per node, support `exec` and `logs`
/// and can reach Redis.
fn check_reachable(cluster: &Cluster) -> Result<()> {
    let ping = format!("echo PING | nc -w 5 {} 6379", cluster.task("redis-0")?.ip);
    for task in ["counter-0", "counter-1", "counter-2"] {
        let reply = cluster.ctl(&["exec", task, "--", "sh", "-c", &ping])?;
        ensure!(reply.trim() == "+PONG", "{task} got the reply {reply:?}");
        ensure!(
            cluster.ctl(&["logs", task, "--tail", "1"])?.starts_with("count "),
            "{task} has no log"
        );
    }
    Ok(())
}

/// Waits until the cluster version has increased to 2.
fn wait_for_next_version(cluster: &Cluster) -> Result<()> {
    wait::until_ok("the cluster version to increase", WAIT_TIMEOUT, || {
        ensure!(cluster_version(cluster)? == 2, "the cluster version is still 1");
        Ok(())
    })
}

fn cluster_version(cluster: &Cluster) -> Result<u64> {
    let status: serde_json::Value =
        serde_json::from_str(&cluster.ctl(&["cluster", "status", "-o", "json"])?)?;
    status["clusterVersion"].as_u64().context("the status has no cluster version")
}

/// Checks that an agent downgraded after the cluster version increased logs both protocol versions,
/// and rejoins once it is upgraded.
fn check_old_agent_is_rejected(cluster: &mut Cluster, client: &CounterClient) -> Result<()> {
    cluster.simulate_next_release(false);
    cluster.restart("node-1")?;
    wait::until_ok("the old agent to log the version mismatch", WAIT_TIMEOUT, || {
        let log = cluster.log("node-1")?;
        ensure!(
            log.contains(
                "supports version 1 of the agent protocol, but the cluster uses version 2"
            ),
            "{log}"
        );
        Ok(())
    })?;

    cluster.simulate_next_release(true);
    upgrade(cluster, "node-1")?;
    client.wait_for_progress(WAIT_TIMEOUT)
}
