//! Redis with a client that counts over one connection: there, a dead leader, and back.

use crate::act::{Act, Moved, UNDISTURBED};
use anyhow::{Context, Result};
use dray_e2e::client::Counting;
use dray_e2e::cluster::{Cluster, repository};
use std::time::{Duration, Instant};

const TASK: &str = "redis-0";
const PATIENT: Duration = Duration::from_secs(30);

pub(crate) fn perform(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<Act> {
    let (client, home, away) = start(cluster, say)?;
    let mut moves = Vec::new();
    std::thread::sleep(UNDISTURBED);
    moves.push(migrate(cluster, &away, say)?);
    client.goes_on(PATIENT)?;

    let killed = kill_the_leader(cluster, say)?;
    client.goes_on(PATIENT)?;

    moves.push(migrate(cluster, &home, say)?);
    client.goes_on(PATIENT)?;
    std::thread::sleep(UNDISTURBED);
    let tally = client.stop();
    say("clusterctl delete workload redis");
    cluster.ctl(&["delete", "workload", "redis"])?;
    Ok(Act {
        program: "Redis",
        counted: format!("{} requests over 1 connection; its counter says {}", tally.requests, tally.last),
        shown: shown(&killed),
        moves,
        tally,
    })
}

/// Redis runs and a client on a third node counts. Gives the client, Redis' node and the one to move it to.
fn start(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<(Counting, String, String)> {
    say("clusterctl image import redis.tar");
    cluster.import("redis")?;
    say("clusterctl apply -f examples/redis.yaml");
    let manifest = repository().join("examples/redis.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let task = cluster.running(TASK)?;
    let mut others = cluster.node_names().into_iter().filter(|node| *node != task.node);
    let (away, watcher) = (others.next().context("a second node")?, others.next().context("a third node")?);
    let client = cluster.count(TASK, &watcher)?;
    say(&format!(
        "{TASK} runs on {} as {}; a client on {watcher} counts over one connection",
        task.node, task.ip
    ));
    Ok((client, task.node, away))
}

fn migrate(cluster: &Cluster, target: &str, say: &dyn Fn(&str)) -> Result<Moved> {
    say(&format!("clusterctl migrate {TASK} --to {target}"));
    Moved::by(|| cluster.moved(TASK, target))
}

/// Gives the one that was killed.
fn kill_the_leader(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<String> {
    let leader = cluster.leader()?;
    let killed = Instant::now();
    cluster.kill(&leader)?;
    let next = cluster.leader_after(&leader)?;
    let took = killed.elapsed().as_secs_f32();
    say(&format!("kill -9 {leader}, which led; {next} leads after {took:.1} s"));
    Ok(leader)
}

fn shown(killed: &str) -> String {
    format!(
        "Redis moved to another node and back while a client counted over one TCP connection. In between
  {killed}, which led, was killed. No count was lost or repeated, and the connection was never made again."
    )
}
