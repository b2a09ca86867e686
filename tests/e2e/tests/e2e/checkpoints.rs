//! Checkpoints: rolling a task back, resuming it on another node, and cloning it.

use crate::THREE;
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{Action, Point};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::{load, redis, shell};
use dray_e2e::view::Checkpoint;
use dray_e2e::wait;
use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

const PATIENT: Duration = Duration::from_secs(40);
/// Maximum time from the loss of a node until its tasks run on another node.
const FAILOVER: Duration = Duration::from_secs(60);
const REDIS: u16 = 6379;

/// Script that keeps a counter in memory, in its root file system and in a volume.
const COUNT: &str = "n=0; trap 'exit 1' TERM; \
    while true; do n=$((n+1)); echo $n >/new; mv /new /n; echo $n >/data/new; mv /data/new /data/n; sleep 0.05; done";

fn counter() -> String {
    let volume = "        volumes: [{ name: data, mountPath: /data, size: 1Gi }]\n        resources:";
    shell("counter", 1, COUNT).replace("        resources:", volume)
}

/// Returns the counter's values in the root file system and in the volume.
fn counted(cluster: &Cluster) -> Result<(u64, u64)> {
    let read = |path| -> Result<u64> {
        let text = cluster.ctl(&["exec", "counter-0", "--", "cat", path])?;
        text.trim().parse().with_context(|| format!("{path}: {text:?}"))
    };
    Ok((read("/n")?, read("/data/n")?))
}

fn counts_beyond(cluster: &Cluster, least: u64) -> Result<u64> {
    wait::until(&format!("a count over {least}"), PATIENT, || {
        let (own, volume) = counted(cluster)?;
        ensure!(own > least && volume > least, "{own}, {volume}");
        Ok(Some(own))
    })
}

/// Sends a Redis command from the node `from` over a new connection, and returns the reply.
fn ask(cluster: &Cluster, task: &str, from: &str, command: &str) -> Result<String> {
    let mut stream = cluster.connected(task, REDIS, from)?;
    stream.write_all(format!("{command}\r\n").as_bytes())?;
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().context("no reply from Redis")??;
    match first.starts_with('$') {
        true => Ok(lines.next().context("no value")??),
        false => Ok(first),
    }
}

fn ready(cluster: &Cluster, name: &str) -> Result<Checkpoint> {
    let checkpoint = cluster.checkpoint(name)?;
    ensure!(checkpoint.phase == "ready", "{name} is {}: {}", checkpoint.phase, checkpoint.failure);
    Ok(checkpoint)
}

/// Waits until at least two nodes hold the checkpoint's file.
fn is_kept_twice(cluster: &Cluster, name: &str) -> Result<()> {
    wait::settled("the checkpoint to be replicated to a second node", PATIENT, || {
        let holders = ready(cluster, name)?.holders;
        ensure!(holders.len() >= 2, "{holders:?}");
        Ok(())
    })
}

#[test]
fn a_task_goes_back_with_memory_and_files() -> Result<()> {
    with("rollback", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.running("counter-0")?;
        let at_least = counts_beyond(cluster, 20)?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "early", "--leave-running"])?;
        let at_most = counted(cluster)?.0;
        ready(cluster, "early")?;
        let listed = cluster.ctl(&["checkpoint", "list"])?;
        ensure!(listed.lines().any(|l| l.starts_with("early ") && l.contains(" Ready ")), "{listed}");
        let described = cluster.ctl(&["checkpoint", "describe", "early"])?;
        for part in ["counter-0 (revision 1, epoch 1)", "went on", &before.node, "checkpoint/early"] {
            ensure!(described.contains(part), "{part:?} isn't in {described}");
        }
        let later = counts_beyond(cluster, at_most + 100)?;
        ensure!(cluster.task("counter-0")?.epoch == before.epoch, "the task was restarted");
        cluster.ctl(&["checkpoint", "restore", "early", "--wait"])?;
        let after = cluster.running("counter-0")?;
        let (own, volume) = counted(cluster)?;
        ensure!(
            own >= at_least && own < later,
            "{at_least} to {at_most} at the checkpoint, {later} later, now {own}"
        );
        ensure!(volume.abs_diff(own) <= 40, "the count is {own} in the root file system but {volume} in the volume");
        ensure!(after.epoch > before.epoch && after.ip == before.ip && after.restarts == 0, "{after:?}");
        counts_beyond(cluster, own)?;
        cluster.audit()?;
        // A restored task can be migrated like any other.
        let target = cluster.node_names().into_iter().find(|node| *node != after.node).context("nodes")?;
        cluster.moved("counter-0", &target)?;
        cluster.ctl(&["checkpoint", "delete", "early"])?;
        Ok(())
    })
}

#[test]
fn connections_go_on_at_a_checkpoint_and_are_closed_when_it_is_restored() -> Result<()> {
    with("checkpoint-connections", THREE, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let home = cluster.running("redis-0")?.node;
        let watcher = cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?;
        ask(cluster, "redis-0", &watcher, "SET key before")?;
        let counting = cluster.count("redis-0", &watcher)?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "one", "--leave-running"])?;
        counting.goes_on(PATIENT)?;
        let tally = counting.stop();
        ensure!(tally.errors.is_empty(), "{:?}", tally.errors);
        ask(cluster, "redis-0", &watcher, "SET key after")?;
        let mut open = cluster.connected("redis-0", REDIS, &watcher)?;
        cluster.ctl(&["checkpoint", "restore", "one", "--wait"])?;
        cluster.running("redis-0")?;
        ensure!(ask(cluster, "redis-0", &watcher, "GET key")? == "before", "the key doesn't have its checkpointed value");
        // The client sees that its connection is closed.
        let said = open.write_all(b"PING\r\n").and_then(|()| {
            let mut line = String::new();
            BufReader::new(&open).read_line(&mut line).map(|read| read > 0)
        });
        ensure!(!matches!(said, Ok(true)), "got a reply on a connection that was opened after the checkpoint");
        Ok(())
    })
}

#[test]
fn a_task_that_was_stopped_goes_on_elsewhere() -> Result<()> {
    with("suspended", THREE, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let home = cluster.running("redis-0")?.node;
        let watcher = cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?;
        ask(cluster, "redis-0", &watcher, "SET key kept")?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "sleep"])?;
        wait::settled("the task to be suspended", PATIENT, || {
            let task = cluster.task("redis-0")?;
            ensure!(task.phase == "stopped" && task.suspended == "sleep", "{task:?}");
            Ok(())
        })?;
        cluster.audit()?;
        is_kept_twice(cluster, "sleep")?;
        cluster.ctl(&["cordon", &home])?;
        cluster.ctl(&["checkpoint", "restore", "sleep", "--wait"])?;
        let after = cluster.task("redis-0")?;
        ensure!(after.phase == "running" && after.suspended.is_empty(), "the task isn't running: {after:?}");
        ensure!(after.node != home, "the task runs on the cordoned node");
        ensure!(ask(cluster, "redis-0", &watcher, "GET key")? == "kept", "the key doesn't have its checkpointed value");
        cluster.ctl(&["uncordon", &home])?;
        Ok(())
    })
}

#[test]
fn increments_build_on_each_other_and_travel_as_one_file() -> Result<()> {
    with("increments", THREE, |cluster| {
        cluster.import_load()?;
        // Writes during pre-copy end up in the checkpoint too. Keep them small, however long the copy takes.
        let arguments = ["--mib=64", "--hot-mib=2", "--rate=1", "--files=/var/load", "--file-kib=4"];
        cluster.apply(&load("load", 1, &arguments, 256, "{ timeout: 60s }"))?;
        let home = cluster.running("load-0")?.node;
        let watcher = cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?;
        cluster.load("load-0", &watcher)?;
        let create = |arguments: &[&str]| {
            let all = [&["checkpoint", "create", "load-0", "--leave-running"], arguments].concat();
            cluster.ctl(&all).map(drop)
        };
        create(&["--name", "first"])?;
        create(&["--name", "second", "--base", "first"])?;
        let bytes =
            |name: &str| -> Result<u64> { Ok(ready(cluster, name)?.file.context("no file")?.size_bytes) };
        let (full, less) = (bytes("first")?, bytes("second")?);
        ensure!(less < full / 3, "{less} of {full} bytes");
        // A deleted base checkpoint is no longer listed, but the incremental one still needs its data.
        cluster.ctl(&["checkpoint", "delete", "first"])?;
        ensure!(cluster.checkpoint("first").is_err(), "the deleted checkpoint is still listed");
        let file = cluster.dir().join("exported.dray");
        cluster.ctl(&["checkpoint", "export", "second", "-o", &file.to_string_lossy()])?;
        cluster.ctl(&["checkpoint", "restore", "second", "--wait"])?;
        cluster.running("load-0")?;
        cluster.load("load-0", &watcher)?.check().context("state check failed after the rollback")?;
        cluster.ctl(&["checkpoint", "import", &file.to_string_lossy(), "--name", "third"])?;
        cluster.ctl(&["checkpoint", "restore", "--no-wait", "third", "--as", "twin"])?;
        let (one, twin) = (cluster.running("load-0")?, cluster.running("twin-0")?);
        ensure!(one.ip != twin.ip, "the clone has the original's IP address");
        cluster.load("twin-0", &watcher)?.check().context("state check of the clone failed")?;
        cluster.load("load-0", &watcher)?.check().context("state check of the original failed after cloning")?;
        let target = cluster.node_names().into_iter().find(|node| *node != twin.node).context("nodes")?;
        cluster.moved("twin-0", &target)?;
        cluster.load("twin-0", &watcher)?.check().context("state check of the clone failed after migration")?;
        let damaged = std::fs::read(&file)?;
        std::fs::write(&file, &damaged[..damaged.len() / 2])?;
        let refused =
            cluster.ctl_refused(&["checkpoint", "import", &file.to_string_lossy(), "--name", "bad"], b"")?;
        ensure!(refused.contains("file"), "{refused}");
        std::fs::remove_file(&file)?;
        ["second", "third"].iter().try_for_each(|name| cluster.ctl(&["checkpoint", "delete", name]).map(drop))
    })
}

#[test]
fn a_task_of_a_lost_node_comes_back_from_its_last_checkpoint() -> Result<()> {
    with("restored-elsewhere", THREE, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&format!("{}  onNodeLoss: restore\n", redis(1, "20s")))?;
        let home = cluster.running("redis-0")?.node;
        let watcher = cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?;
        ask(cluster, "redis-0", &watcher, "SET key early")?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "safe", "--leave-running"])?;
        ask(cluster, "redis-0", &watcher, "SET key late")?;
        is_kept_twice(cluster, "safe")?;
        cluster.power_off(&home)?;
        wait::settled("the task to run on another node", FAILOVER, || {
            let task = cluster.task("redis-0")?;
            ensure!(task.phase == "running" && task.node != home, "{task:?}");
            Ok(())
        })?;
        let node = cluster.task("redis-0")?.node;
        ensure!(ask(cluster, "redis-0", &node, "GET key")? == "early", "the task wasn't restored from the checkpoint");
        cluster.up()
    })
}

#[test]
fn a_policy_takes_them_and_keeps_the_newest() -> Result<()> {
    with("checkpoint-policy", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&format!("{}  checkpoint: {{ interval: 2s, keep: 2 }}\n", counter()))?;
        cluster.running("counter-0")?;
        let mut seen = std::collections::BTreeSet::new();
        wait::settled("five checkpoints to be taken", FAILOVER, || {
            let ready = cluster.checkpoints()?.into_iter().filter(|checkpoint| checkpoint.phase == "ready");
            seen.extend(ready.map(|checkpoint| checkpoint.name));
            ensure!(seen.len() >= 5, "{seen:?}");
            Ok(())
        })?;
        let kept = cluster.checkpoints()?;
        ensure!(kept.iter().filter(|c| c.phase == "ready").count() <= 3, "{kept:?}");
        ensure!(kept.iter().all(|c| c.reason == "policy" && c.phase != "failed"), "{kept:?}");
        // Remove the policy, so that no checkpoint is in progress when the test ends.
        cluster.apply(&counter())?;
        wait::settled("the last checkpoint to finish", PATIENT, || {
            ensure!(cluster.checkpoints()?.iter().all(|c| c.phase == "ready"), "a checkpoint is in progress");
            Ok(())
        })
    })
}

#[test]
fn a_checkpoint_that_fails_leaves_the_task_as_it_was() -> Result<()> {
    with("checkpoint-fails", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.running("counter-0")?;
        let count = counts_beyond(cluster, 5)?;
        for (name, point) in [
            ("frozen", Point::SourceDumping),
            ("dumped", Point::SourceFrozen),
            ("written", Point::CheckpointWritten),
        ] {
            let failpoint = cluster.failpoint(&before.node, point, Action::Fail)?;
            let arguments = ["checkpoint", "create", "counter-0", "--name", name];
            let refused = cluster.ctl_refused(&arguments, b"")?;
            ensure!(refused.contains("failpoint"), "{name}: {refused}");
            failpoint.reached()?;
            ensure!(cluster.checkpoint(name)?.phase == "failed", "checkpoint {name} didn't fail");
            counts_beyond(cluster, count)?;
        }
        // Kill the agent when the checkpoint file is almost complete.
        let pause = cluster.failpoint(&before.node, Point::CheckpointWritten, Action::Pause)?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "killed", "--no-wait"])?;
        pause.reached()?;
        cluster.kill(&before.node)?;
        drop(pause);
        cluster.up()?;
        wait::settled("the checkpoint to be ready or failed", PATIENT, || {
            let checkpoint = cluster.checkpoint("killed")?;
            ensure!(checkpoint.phase != "taking", "the checkpoint is in progress");
            Ok(())
        })?;
        if !cluster.task("counter-0")?.suspended.is_empty() {
            cluster.ctl(&["checkpoint", "restore", "--no-wait", "killed"])?;
        }
        let now = cluster.running("counter-0")?;
        ensure!(now.restarts == 0, "{now:?}");
        counts_beyond(cluster, count)?;
        cluster.audit()
    })
}

#[test]
fn a_restore_that_fails_is_tried_again_and_never_begins_anew() -> Result<()> {
    with("restore-fails", THREE, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.running("counter-0")?;
        let count = counts_beyond(cluster, 30)?;
        // A task that started from its image wouldn't have this marker file.
        cluster.ctl(&["exec", "counter-0", "--", "touch", "/kept"])?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "good", "--leave-running"])?;
        is_kept_twice(cluster, "good")?;
        for node in cluster.node_names().into_iter().filter(|node| *node != before.node) {
            cluster.ctl(&["cordon", &node])?;
        }
        let goes_on = || -> Result<()> {
            cluster.running("counter-0")?;
            cluster.ctl(&["exec", "counter-0", "--", "ls", "/kept"]).context("the task started from its image")?;
            ensure!(counted(cluster)?.0 >= count, "the task lost its count");
            Ok(())
        };
        let failpoint = cluster.failpoint(&before.node, Point::CheckpointRestored, Action::Fail)?;
        cluster.ctl(&["checkpoint", "restore", "--no-wait", "good"])?;
        failpoint.reached()?;
        goes_on()?;
        // Kill the agent before anything is unpacked, and again while the restored processes are held.
        for point in [Point::TargetPrepared, Point::CheckpointRestored] {
            let pause = cluster.failpoint(&before.node, point, Action::Pause)?;
            cluster.ctl(&["checkpoint", "restore", "--no-wait", "good"])?;
            pause.reached()?;
            cluster.kill(&before.node)?;
            drop(pause);
            cluster.up()?;
            goes_on().with_context(|| format!("killed at {}", point.name()))?;
        }
        cluster.node_names().iter().try_for_each(|node| cluster.ctl(&["uncordon", node]).map(drop))?;
        cluster.audit()
    })
}
