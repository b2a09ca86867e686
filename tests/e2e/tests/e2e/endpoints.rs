//! Tasks reach each other by IP address. Nodes look up endpoint locations on demand instead of
//! receiving all of them.

use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use dray_e2e::client::{CounterClient, CounterConfig, REQUEST_INTERVAL, enter_netns};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::redis;
use dray_e2e::view::Task;
use dray_e2e::wait;
use serde_json::Value;

use crate::THREE_NODES;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval after which the kernel repeats an unanswered ARP request.
const ARP_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const TASKS: [&str; 3] = ["redis-0", "redis-1", "redis-2"];

#[test]
fn tasks_on_three_nodes_find_each_other() -> Result<()> {
    with_cluster("places", THREE_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(3, "20s"))?;
        let tasks =
            TASKS.iter().map(|task| cluster.wait_running(task)).collect::<Result<Vec<Task>>>()?;
        let [first, second, third] = tasks.as_slice() else {
            unreachable!("TASKS has three entries")
        };
        ensure!(first.node != second.node && second.node != third.node && third.node != first.node);

        // Over loopback, so that the tasks haven't looked each other up yet.
        for task in TASKS {
            wait::until("Redis to listen", WAIT_TIMEOUT, || {
                connect(netns(cluster, task)?, ([127, 0, 0, 1], 6379).into()).map(Some)
            })?;
        }
        check_full_mesh(cluster, "for the first time")?;

        let job = CounterConfig {
            netns: Some(netns(cluster, "redis-1")?),
            address: SocketAddr::new(first.ip.into(), 6379),
            key: "counter".into(),
            interval: REQUEST_INTERVAL,
            limit: Duration::from_secs(300),
        };
        let client = CounterClient::start(job)?;
        cluster.migrate_and_wait("redis-0", &third.node)?;
        client.wait_for_progress(WAIT_TIMEOUT).context("client stalled after the migration")?;
        check_full_mesh(cluster, "after a migration")?;

        for node in [&second.node, &third.node] {
            cluster.kill(node)?;
            client
                .wait_for_progress(WAIT_TIMEOUT)
                .with_context(|| format!("client stalled while the agent of {node} was down"))?;
        }
        cluster.up()?;
        client
            .wait_for_progress(WAIT_TIMEOUT)
            .context("client stalled after the agents restarted")?;
        check_full_mesh(cluster, "after a restart of two agents")?;
        for node in cluster.node_names() {
            check_no_routes(cluster, &node)?;
        }
        let tally = client.stop();
        ensure!(tally.errors.is_empty(), "client errors: {:?}", tally.errors);
        Ok(())
    })
}

/// Connects every task to every other task, and checks that no connection had to wait for an ARP
/// retry.
fn check_full_mesh(cluster: &Cluster, when: &str) -> Result<()> {
    let mut took = Vec::new();
    for from in TASKS {
        for to in TASKS.into_iter().filter(|to| *to != from) {
            let address = SocketAddr::new(cluster.task(to)?.ip.into(), 6379);
            let connected = connect(netns(cluster, from)?, address);
            took.push(
                connected
                    .with_context(|| format!("{when}: failed to connect from {from} to {to}"))?,
            );
        }
    }

    took.sort_unstable();
    eprintln!(
        "connected {when}: median {:?}, longest {:?}",
        took[took.len() / 2],
        took[took.len() - 1]
    );
    ensure!(took[took.len() - 1] < ARP_RETRY_INTERVAL, "{when}: {took:?}");

    Ok(())
}

/// Connects to `address` from inside a network namespace, and returns the time it took.
fn connect(netns: PathBuf, address: SocketAddr) -> Result<Duration> {
    let connect = move || {
        enter_netns(&netns)?;
        let started = Instant::now();
        TcpStream::connect_timeout(&address, WAIT_TIMEOUT)?;
        anyhow::Ok(started.elapsed())
    };
    std::thread::spawn(connect).join().map_err(|_| anyhow!("the thread panicked"))?
}

/// Returns the path of the network namespace of a task's container.
fn netns(cluster: &Cluster, task: &str) -> Result<PathBuf> {
    let processes = cluster.processes_of(task)?;
    let pid =
        processes.values().flatten().next().with_context(|| format!("{task} has no process"))?;
    Ok(format!("/proc/{pid}/ns/net").into())
}

/// Checks that the node's persisted assignment has no routes to other nodes' tasks.
fn check_no_routes(cluster: &Cluster, node: &str) -> Result<()> {
    let path = format!("/proc/{}/root/run/dray/assignment.json", cluster.pid(node)?);
    let persisted: Value =
        serde_json::from_slice(&std::fs::read(&path).with_context(|| path.clone())?)?;
    ensure!(
        persisted["assignment"]["routes"] == serde_json::json!({}),
        "the assignment of {node} has routes: {persisted}"
    );
    Ok(())
}
