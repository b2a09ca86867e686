//! Tasks reach each other by address, though no node is told where all of them are.

use crate::THREE;
use anyhow::{Context, Result, anyhow, ensure};
use dray_e2e::client::{Counting, Job, enter};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::redis;
use dray_e2e::view::Task;
use serde_json::Value;
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::time::{Duration, Instant};

const SOON: Duration = Duration::from_secs(30);
/// What ARP asks for the first time and isn't answered it asks again after this time.
const ARP_REPEATS: Duration = Duration::from_secs(1);
const TASKS: [&str; 3] = ["redis-0", "redis-1", "redis-2"];

#[test]
fn tasks_on_three_nodes_find_each_other() -> Result<()> {
    with("places", THREE, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(3, "20s"))?;
        let tasks = TASKS.iter().map(|task| cluster.running(task)).collect::<Result<Vec<Task>>>()?;
        let [first, second, third] = tasks.as_slice() else { unreachable!("there are three names") };
        ensure!(first.node != second.node && second.node != third.node && third.node != first.node);
        all_meet(cluster, "for the first time")?;

        let job = Job {
            netns: Some(netns(cluster, "redis-1")?),
            address: SocketAddr::new(first.ip.into(), 6379),
            key: "counter".into(),
            limit: Duration::from_secs(300),
        };
        let client = Counting::start(job)?;
        cluster.moved("redis-0", &third.node)?;
        client.goes_on(SOON).context("after the move")?;
        all_meet(cluster, "after a move")?;

        for node in [&second.node, &third.node] {
            cluster.kill(node)?;
            client.goes_on(SOON).with_context(|| format!("without the agent of {node}"))?;
        }
        cluster.up()?;
        client.goes_on(SOON).context("with new agents")?;
        all_meet(cluster, "after a restart of two agents")?;
        for node in cluster.node_names() {
            no_routes(cluster, &node)?;
        }
        let tally = client.stop();
        ensure!(tally.errors.is_empty(), "the client: {:?}", tally.errors);
        Ok(())
    })
}

/// Has each task connect to each other one, and sees to it that nobody has to ask twice.
fn all_meet(cluster: &Cluster, when: &str) -> Result<()> {
    let mut took = Vec::new();
    for from in TASKS {
        for to in TASKS.into_iter().filter(|to| *to != from) {
            let address = SocketAddr::new(cluster.task(to)?.ip.into(), 6379);
            let connected = connect(netns(cluster, from)?, address);
            took.push(connected.with_context(|| format!("{when}: {from} connects to {to}"))?);
        }
    }
    took.sort_unstable();
    eprintln!("connected {when}: median {:?}, longest {:?}", took[took.len() / 2], took[took.len() - 1]);
    ensure!(took[took.len() - 1] < ARP_REPEATS, "{when}: {took:?}");
    Ok(())
}

/// Connects from inside a network namespace; how long that took.
fn connect(netns: PathBuf, address: SocketAddr) -> Result<Duration> {
    let connect = move || {
        enter(&netns)?;
        let began = Instant::now();
        TcpStream::connect_timeout(&address, SOON)?;
        anyhow::Ok(began.elapsed())
    };
    std::thread::spawn(connect).join().map_err(|_| anyhow!("the thread panicked"))?
}

/// The network namespace of a task's container.
fn netns(cluster: &Cluster, task: &str) -> Result<PathBuf> {
    let processes = cluster.processes_of(task)?;
    let pid = processes.values().flatten().next().with_context(|| format!("{task} has no process"))?;
    Ok(format!("/proc/{pid}/ns/net").into())
}

/// Sees to it that a node was told of no task but its own ones.
fn no_routes(cluster: &Cluster, node: &str) -> Result<()> {
    let path = format!("/proc/{}/root/run/dray/assignment.json", cluster.pid(node)?);
    let told: Value = serde_json::from_slice(&std::fs::read(&path).with_context(|| path.clone())?)?;
    ensure!(told["assignment"]["routes"] == serde_json::json!({}), "{node} was told {told}");
    Ok(())
}
