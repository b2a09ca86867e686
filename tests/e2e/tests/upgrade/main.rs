//! Rolling upgrade of a running cluster, one machine at a time, while a client stays connected to a migrating
//! task (`make test-upgrade`).
//!
//! The same binaries simulate the next release; see `dray_proto::version`.

use anyhow::{Context, Result, ensure};
use dray_e2e::client::Counting;
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::{COUNT, redis, shell};
use dray_e2e::wait;
use std::time::Duration;

const THREE: Size = Size { schedulers: 3, nodes: 3 };
const SOON: Duration = Duration::from_secs(30);

#[test]
fn machine_by_machine_under_a_client() -> Result<()> {
    with("upgrade", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.import("redis")?;
        cluster.apply(&shell("counter", 3, COUNT))?;
        cluster.apply(&redis(1, "20s"))?;
        cluster.running("redis-0")?;
        let client = cluster.count("redis-0", "node-3")?;
        cluster.simulate_next_release(true);
        for machine in cluster.node_names() {
            ensure!(level(cluster)? == 1, "the cluster version increased before {machine} was upgraded");
            upgrade(cluster, &machine)?;
            goes_everywhere(cluster, &client)
                .with_context(|| format!("after upgrading {machine}"))?;
        }
        rises(cluster)?;
        goes_everywhere(cluster, &client).context("at the new cluster version")?;
        old_agent_is_refused(cluster, &client)?;
        let tally = client.stop();
        ensure!(tally.errors.is_empty() && tally.last == tally.requests, "client errors or wrong count: {tally:?}");
        println!("{} replies over one connection", tally.requests);
        Ok(())
    })
}

/// Restarts a machine's scheduler and agent, and waits until all nodes are ready.
fn upgrade(cluster: &Cluster, machine: &str) -> Result<()> {
    cluster.restart(&machine.replace("node", "scheduler"))?;
    cluster.restart(machine)?;
    wait::settled("all nodes to be ready", SOON, || {
        ensure!(cluster.nodes()?.iter().all(|node| node.liveness == "ready"), "{:?}", cluster.nodes()?);
        Ok(())
    })
}

/// Migrates Redis to each node, checking that the connected client keeps working and that new connections
/// reach Redis.
fn goes_everywhere(cluster: &Cluster, client: &Counting) -> Result<()> {
    for target in cluster.node_names() {
        let source = cluster.running("redis-0")?.node;
        if source != target {
            let moved = cluster.moved("redis-0", &target).with_context(|| format!("{source} → {target}"))?;
            println!("{source} → {target}: frozen for {} ms", moved.freeze_us / 1000);
        }
        client.goes_on(SOON)?;
        is_found(cluster).with_context(|| format!("redis-0 is on {target}"))?;
    }
    Ok(())
}

/// Checks that the containers started before the upgrade, one per node, support `exec` and `logs` and can
/// reach Redis.
fn is_found(cluster: &Cluster) -> Result<()> {
    let ping = format!("echo PING | nc -w 5 {} 6379", cluster.task("redis-0")?.ip);
    for task in ["counter-0", "counter-1", "counter-2"] {
        let said = cluster.ctl(&["exec", task, "--", "sh", "-c", &ping])?;
        ensure!(said.trim() == "+PONG", "{task} got the reply {said:?}");
        ensure!(cluster.ctl(&["logs", task, "--tail", "1"])?.starts_with("count "), "{task} has no log");
    }
    Ok(())
}

/// Waits until the cluster version has increased to 2.
fn rises(cluster: &Cluster) -> Result<()> {
    wait::settled("the cluster version to increase", SOON, || {
        ensure!(level(cluster)? == 2, "the cluster version is still 1");
        Ok(())
    })
}

fn level(cluster: &Cluster) -> Result<u64> {
    let status: serde_json::Value =
        serde_json::from_str(&cluster.ctl(&["cluster", "status", "-o", "json"])?)?;
    status["level"].as_u64().context("the status has no cluster version")
}

/// Checks that an agent downgraded after the cluster version increased logs both protocol versions, and
/// rejoins once it is upgraded.
fn old_agent_is_refused(cluster: &mut Cluster, client: &Counting) -> Result<()> {
    cluster.simulate_next_release(false);
    cluster.restart("node-1")?;
    wait::settled("the old agent to log the version mismatch", SOON, || {
        let log = cluster.log("node-1")?;
        ensure!(
            log.contains("speaks version 1 of the agent protocol, and the cluster speaks version 2"),
            "{log}"
        );
        Ok(())
    })?;
    cluster.simulate_next_release(true);
    upgrade(cluster, "node-1")?;
    client.goes_on(SOON)
}
