//! Redis demo: while a client increments a counter over one connection, Redis is migrated, the Raft leader is
//! killed, and Redis is migrated back.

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
        counted: format!("{} increments over 1 connection; the counter is {}", tally.requests, tally.last),
        shown: shown(&killed),
        moves,
        tally,
    })
}

/// Starts Redis, and a counter client on a third node. Returns the client, Redis's node and the migration
/// target.
fn start(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<(Counting, String, String)> {
    say("clusterctl image import redis.tar");
    cluster.import("redis")?;
    say("clusterctl apply -f examples/redis.yaml");
    let manifest = repository().join("examples/redis.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let task = cluster.running(TASK)?;
    let mut others = cluster.node_names().into_iter().filter(|node| *node != task.node);
    let (away, watcher) = (others.next().context("cluster needs a second node")?, others.next().context("cluster needs a third node")?);
    let client = cluster.count(TASK, &watcher)?;
    say(&format!(
        "{TASK} is running on {} with IP {}; a client on {watcher} increments a counter over one TCP connection",
        task.node, task.ip
    ));
    Ok((client, task.node, away))
}

fn migrate(cluster: &Cluster, target: &str, say: &dyn Fn(&str)) -> Result<Moved> {
    say(&format!("clusterctl migrate {TASK} --to {target}"));
    Moved::by(|| cluster.moved(TASK, target))
}

/// Kills the Raft leader, waits for a new one, and returns the name of the killed scheduler.
fn kill_the_leader(cluster: &Cluster, say: &dyn Fn(&str)) -> Result<String> {
    let leader = cluster.leader()?;
    let killed = Instant::now();
    cluster.kill(&leader)?;
    let next = cluster.leader_after(&leader)?;
    let took = killed.elapsed().as_secs_f32();
    say(&format!("kill -9 {leader} (the Raft leader); {next} was elected leader after {took:.1} s"));
    Ok(leader)
}

fn shown(killed: &str) -> String {
    format!(
        "Live migration: Redis migrated to another node and back while a client incremented a counter over one TCP\n  connection. In between, the Raft leader ({killed}) was killed. No increment was lost or duplicated, and the\n  client never had to reconnect."
    )
}
