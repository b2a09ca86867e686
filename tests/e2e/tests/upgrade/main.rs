//! A running cluster is upgraded machine by machine while a client talks to a task that migrates (`make test-upgrade`).
//!
//! The next release is simulated by the same binaries, see `dray_proto::version`.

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
            ensure!(level(cluster)? == 1, "the level rose before {machine} was upgraded");
            upgrade(cluster, &machine)?;
            goes_everywhere(cluster, &client)
                .with_context(|| format!("{machine} is the latest to be upgraded"))?;
        }
        rises(cluster)?;
        goes_everywhere(cluster, &client).context("at the new level")?;
        old_agent_is_refused(cluster, &client)?;
        let tally = client.stop();
        ensure!(tally.errors.is_empty() && tally.last == tally.requests, "the client: {tally:?}");
        println!("{} replies over one connection", tally.requests);
        Ok(())
    })
}

/// Starts the scheduler and the agent of a machine again.
fn upgrade(cluster: &Cluster, machine: &str) -> Result<()> {
    cluster.restart(&machine.replace("node", "scheduler"))?;
    cluster.restart(machine)?;
    wait::settled("all nodes to be ready", SOON, || {
        ensure!(cluster.nodes()?.iter().all(|node| node.liveness == "ready"), "{:?}", cluster.nodes()?);
        Ok(())
    })
}

/// Redis goes to each node. Its client never notices, and whoever connects anew finds it.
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

/// Each node has a container since before the upgrade. It can run a command, and reach Redis.
fn is_found(cluster: &Cluster) -> Result<()> {
    let ping = format!("echo PING | nc -w 5 {} 6379", cluster.task("redis-0")?.ip);
    for task in ["counter-0", "counter-1", "counter-2"] {
        let said = cluster.ctl(&["exec", task, "--", "sh", "-c", &ping])?;
        ensure!(said.trim() == "+PONG", "{task} hears {said:?}");
        ensure!(cluster.ctl(&["logs", task, "--tail", "1"])?.starts_with("count "), "{task} has no log");
    }
    Ok(())
}

/// Waits until the cluster is at the next level.
fn rises(cluster: &Cluster) -> Result<()> {
    wait::settled("the level to rise", SOON, || {
        ensure!(level(cluster)? == 2, "it is still the first");
        Ok(())
    })
}

fn level(cluster: &Cluster) -> Result<u64> {
    let status: serde_json::Value =
        serde_json::from_str(&cluster.ctl(&["cluster", "status", "-o", "json"])?)?;
    status["level"].as_u64().context("the status has no level")
}

/// An agent that is downgraded after the level has risen logs both versions. It joins again once it is upgraded.
fn old_agent_is_refused(cluster: &mut Cluster, client: &Counting) -> Result<()> {
    cluster.simulate_next_release(false);
    cluster.restart("node-1")?;
    wait::settled("the old agent to log its refusal", SOON, || {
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
