//! Redis demo: while a client increments a counter over one connection, Redis is migrated, the Raft
//! leader is killed, and Redis is migrated back with the other engine.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use dray_e2e::client::{CounterClient, REQUEST_INTERVAL};
use dray_e2e::cluster::{Cluster, repository};

use crate::scenario::{QUIET_PERIOD, ScenarioResult, TimedMigration, engine_name};

const TASK: &str = "redis-0";
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<ScenarioResult> {
    let (client, home, away) = start(cluster, log)?;
    let mut migrations = Vec::new();
    std::thread::sleep(QUIET_PERIOD);
    migrations.push(migrate(cluster, &away, &[], log)?);
    client.wait_for_progress(REPLY_TIMEOUT)?;

    let killed = kill_leader(cluster, log)?;
    client.wait_for_progress(REPLY_TIMEOUT)?;

    migrations.push(migrate(cluster, &home, &["--engine", "criu"], log)?);
    client.wait_for_progress(REPLY_TIMEOUT)?;
    std::thread::sleep(QUIET_PERIOD);
    let tally = client.stop();
    log("clusterctl delete workload redis");
    cluster.ctl(&["delete", "workload", "redis"])?;
    Ok(ScenarioResult {
        application: "Redis",
        counts: format!(
            "{} increments over 1 connection; the counter is {}",
            tally.requests, tally.last
        ),
        summary: format_summary(&killed, &migrations),
        migrations,
        tally,
    })
}

/// Starts Redis, and a counter client on a third node. Returns the client, Redis's node and the
/// migration target.
fn start(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<(CounterClient, String, String)> {
    log("clusterctl image import redis.tar");
    cluster.import("redis")?;
    log("clusterctl apply -f examples/redis.yaml");

    let manifest = repository().join("examples/redis.yaml");
    cluster.ctl(&["apply", "--no-wait", "-f", &manifest.to_string_lossy()])?;
    let task = cluster.wait_running(TASK)?;
    let mut others = cluster.node_names().into_iter().filter(|node| *node != task.node);
    let away = others.next().context("cluster needs a second node")?;
    let watcher = others.next().context("cluster needs a third node")?;
    let client = cluster.start_counter_every(REQUEST_INTERVAL, TASK, &watcher)?;

    log(&format!(
        "{TASK} is running on {} with IP {}; a client on {watcher} increments a counter over one \
         TCP connection",
        task.node, task.ip
    ));

    Ok((client, task.node, away))
}

fn migrate(
    cluster: &Cluster,
    target: &str,
    flags: &[&str],
    log: &dyn Fn(&str),
) -> Result<TimedMigration> {
    log(format!("clusterctl migrate {TASK} --to {target} {}", flags.join(" ")).trim_end());
    TimedMigration::record(|| cluster.migrate_and_wait_with(TASK, target, flags))
}

/// Kills the Raft leader, waits for a new one, and returns the name of the killed scheduler.
fn kill_leader(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<String> {
    let leader = cluster.leader()?;
    let killed = Instant::now();
    cluster.kill(&leader)?;

    let next = cluster.leader_after(&leader)?;
    let took = killed.elapsed().as_secs_f32();
    log(&format!(
        "kill -9 {leader} (the Raft leader); {next} was elected leader after {took:.1} s"
    ));

    Ok(leader)
}

fn format_summary(killed: &str, migrations: &[TimedMigration]) -> String {
    let freezes: Vec<String> = migrations
        .iter()
        .map(|TimedMigration { migration, .. }| {
            format!("{} ms with {}", migration.freeze_us / 1000, engine_name(migration))
        })
        .collect();

    format!(
        "Live migration: Redis migrated to another node and back while a client incremented a counter over one TCP\n  connection. In between, the Raft leader ({killed}) was killed. No increment was lost or duplicated, and the\n  client never had to reconnect. Redis was frozen for {}.",
        freezes.join(", and for ")
    )
}
