//! The tasks and the client that must not notice an upgrade.

use anyhow::{Result, ensure};
use dray_e2e::client::CounterClient;
use dray_e2e::cluster::Cluster;
use dray_e2e::manifest::{COUNTER_SCRIPT, redis, shell};

const COUNTERS: [&str; 3] = ["counter-0", "counter-1", "counter-2"];

pub(crate) fn manifests() -> String {
    [shell("counter", 3, COUNTER_SCRIPT), redis(1, "60s")].join("---\n")
}

/// Starts a container on each node, Redis, and a client of Redis.
pub(crate) fn start(cluster: &Cluster) -> Result<CounterClient> {
    cluster.import("busybox")?;
    cluster.import("redis")?;
    cluster.apply(&manifests())?;
    for task in COUNTERS.into_iter().chain(["redis-0"]) {
        cluster.wait_running(task)?;
    }

    cluster.start_counter("redis-0", "node-3")
}

/// Stops the client, and checks that it got every reply over its one connection.
pub(crate) fn stop(client: CounterClient) -> Result<()> {
    let tally = client.stop();
    ensure!(
        tally.errors.is_empty() && tally.last == tally.requests,
        "client errors or wrong count: {tally:?}"
    );
    println!("{} replies over one connection", tally.requests);

    Ok(())
}

/// Checks that the containers started before the upgrade support `exec` and `logs`, and can reach
/// Redis.
pub(crate) fn check_reachable(cluster: &Cluster) -> Result<()> {
    let ping = format!("echo PING | nc -w 5 {} 6379", cluster.task("redis-0")?.ip);
    for task in COUNTERS {
        let reply = cluster.ctl(&["exec", task, "--", "sh", "-c", &ping])?;
        ensure!(reply.trim() == "+PONG", "{task} got the reply {reply:?}");
        ensure!(
            cluster.ctl(&["logs", task, "--tail", "1"])?.starts_with("count "),
            "{task} has no log"
        );
    }
    Ok(())
}

/// Returns an ID for each task that changes whenever the task starts, but not when it migrates.
pub(crate) fn generations(cluster: &Cluster) -> Result<Vec<(String, String)>> {
    let mut generations = Vec::new();
    for name in cluster.ctl(&["get", "tasks", "-A", "-o", "name"])?.lines() {
        let task = name.trim_start_matches("task/");
        let generation = cluster.ctl(&["exec", task, "--", "/bin/cat", "/.dray-generation"])?;
        generations.push((task.to_owned(), generation));
    }

    ensure!(generations.len() > COUNTERS.len(), "tasks are missing: {generations:?}");
    Ok(generations)
}
