//! Checkpoints: rolling a task back, resuming it on another node, and cloning it.

mod encryption;
mod trial;

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::{load, redis, shell};
use dray_e2e::view::Checkpoint;
use dray_e2e::wait;

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum time from the loss of a node until its tasks run on another node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
const REDIS_PORT: u16 = 6379;

/// Script that keeps a counter in memory, in its root file system and in a volume.
const COUNTER_SCRIPT: &str = "n=0; trap 'exit 1' TERM; while true; do n=$((n+1)); echo $n >/new; \
                              mv /new /n; echo $n >/data/new; mv /data/new /data/n; sleep 0.05; \
                              done";

fn counter() -> String {
    let volume =
        "        volumes: [{ name: data, mountPath: /data, size: 1Gi }]\n        resources:";
    shell("counter", 1, COUNTER_SCRIPT).replace("        resources:", volume)
}

/// Returns the counter's values in the root file system and in the volume.
fn read_counts(cluster: &Cluster) -> Result<(u64, u64)> {
    let read = |path| -> Result<u64> {
        let text = cluster.ctl(&["exec", "counter-0", "--", "cat", path])?;
        text.trim().parse().with_context(|| format!("{path}: {text:?}"))
    };
    Ok((read("/n")?, read("/data/n")?))
}

fn wait_for_count_above(cluster: &Cluster, least: u64) -> Result<u64> {
    wait::until(&format!("a count over {least}"), WAIT_TIMEOUT, || {
        let (own, volume) = read_counts(cluster)?;
        ensure!(own > least && volume > least, "{own}, {volume}");
        Ok(Some(own))
    })
}

/// Sends a Redis command from the node `from` over a new connection, and returns the reply.
fn redis_command(cluster: &Cluster, task: &str, from: &str, command: &str) -> Result<String> {
    let mut stream = cluster.connect_tcp(task, REDIS_PORT, from)?;
    stream.write_all(format!("{command}\r\n").as_bytes())?;
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next().context("no reply from Redis")??;
    if first.starts_with('$') { Ok(lines.next().context("no value")??) } else { Ok(first) }
}

fn ready(cluster: &Cluster, name: &str) -> Result<Checkpoint> {
    let checkpoint = cluster.checkpoint(name)?;
    ensure!(checkpoint.phase == "ready", "{name} is {}: {}", checkpoint.phase, checkpoint.failure);
    Ok(checkpoint)
}

/// Waits until at least two nodes hold the checkpoint's file.
fn wait_for_replication(cluster: &Cluster, name: &str) -> Result<()> {
    wait::until_ok("the checkpoint to be replicated to a second node", WAIT_TIMEOUT, || {
        let holders = ready(cluster, name)?.holders;
        ensure!(holders.len() >= 2, "{holders:?}");
        Ok(())
    })
}

#[test]
fn restore_rolls_back_memory_and_files() -> Result<()> {
    with_cluster("rollback", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.wait_running("counter-0")?;
        let at_least = wait_for_count_above(cluster, 20)?;

        cluster.ctl(&[
            "checkpoint",
            "create",
            "counter-0",
            "--name",
            "early",
            "--leave-running",
        ])?;

        let at_most = read_counts(cluster)?.0;
        ready(cluster, "early")?;
        let listed = cluster.ctl(&["get", "checkpoints"])?;
        ensure!(
            listed.lines().any(|l| l.starts_with("early ") && l.contains(" Ready ")),
            "{listed}"
        );

        let described = cluster.ctl(&["describe", "checkpoint", "early"])?;
        for part in
            ["counter-0 (revision 1, epoch 1)", "left running", &before.node, "checkpoint/early"]
        {
            ensure!(described.contains(part), "{part:?} isn't in {described}");
        }

        let later = wait_for_count_above(cluster, at_most + 100)?;
        ensure!(cluster.task("counter-0")?.epoch == before.epoch, "the task was restarted");
        cluster.ctl(&["checkpoint", "restore", "early", "--wait"])?;

        let after = cluster.wait_running("counter-0")?;
        let (own, volume) = read_counts(cluster)?;
        ensure!(
            own >= at_least && own < later,
            "{at_least} to {at_most} at the checkpoint, {later} later, now {own}"
        );
        ensure!(
            volume.abs_diff(own) <= 40,
            "the count is {own} in the root file system but {volume} in the volume"
        );
        ensure!(
            after.epoch > before.epoch && after.ip == before.ip && after.restarts == 0,
            "{after:?}"
        );
        wait_for_count_above(cluster, own)?;
        cluster.audit()?;

        // A restored task can be migrated like any other.
        let target = cluster.other_node(&after.node)?;
        cluster.migrate_and_wait("counter-0", &target)?;
        cluster.ctl(&["delete", "checkpoint", "early"])?;

        Ok(())
    })
}

#[test]
fn connections_survive_checkpoint_but_not_restore() -> Result<()> {
    with_cluster("checkpoint-connections", TWO_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let home = cluster.wait_running("redis-0")?.node;
        let watcher = cluster.other_node(&home)?;
        redis_command(cluster, "redis-0", &watcher, "SET key before")?;

        let counting = cluster.start_counter("redis-0", &watcher)?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "one", "--leave-running"])?;
        counting.wait_for_progress(WAIT_TIMEOUT)?;

        let tally = counting.stop();
        ensure!(tally.errors.is_empty(), "{:?}", tally.errors);
        redis_command(cluster, "redis-0", &watcher, "SET key after")?;

        let mut open = cluster.connect_tcp("redis-0", REDIS_PORT, &watcher)?;
        cluster.ctl(&["checkpoint", "restore", "one", "--wait"])?;
        cluster.wait_running("redis-0")?;
        ensure!(
            redis_command(cluster, "redis-0", &watcher, "GET key")? == "before",
            "the key doesn't have its checkpointed value"
        );

        // The client sees that its connection is closed.
        let replied = open.write_all(b"PING\r\n").and_then(|()| {
            let mut line = String::new();
            BufReader::new(&open).read_line(&mut line).map(|read| read > 0)
        });
        ensure!(
            !matches!(replied, Ok(true)),
            "got a reply on a connection that was opened after the checkpoint"
        );

        Ok(())
    })
}

#[test]
fn suspended_task_resumes_on_another_node() -> Result<()> {
    with_cluster("suspended", TWO_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let home = cluster.wait_running("redis-0")?.node;
        let watcher = cluster.other_node(&home)?;
        redis_command(cluster, "redis-0", &watcher, "SET key kept")?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "sleep"])?;

        wait::until_ok("the task to be suspended", WAIT_TIMEOUT, || {
            let task = cluster.task("redis-0")?;
            ensure!(task.phase == "stopped" && task.suspended == "sleep", "{task:?}");
            Ok(())
        })?;

        cluster.audit()?;
        wait_for_replication(cluster, "sleep")?;
        cluster.ctl(&["cordon", &home])?;
        cluster.ctl(&["checkpoint", "restore", "sleep", "--wait"])?;

        let after = cluster.task("redis-0")?;
        ensure!(
            after.phase == "running" && after.suspended.is_empty(),
            "the task isn't running: {after:?}"
        );
        ensure!(after.node != home, "the task runs on the cordoned node");
        ensure!(
            redis_command(cluster, "redis-0", &watcher, "GET key")? == "kept",
            "the key doesn't have its checkpointed value"
        );
        cluster.ctl(&["uncordon", &home])?;

        Ok(())
    })
}

#[test]
fn incremental_checkpoints_export_as_one_file() -> Result<()> {
    with_cluster("increments", THREE_NODES, |cluster| {
        cluster.import_load()?;
        // Writes during pre-copy end up in the checkpoint too. Keep them small, however long the
        // copy takes.
        let arguments =
            ["--mib=64", "--hot-mib=2", "--rate=1", "--files=/var/load", "--file-kib=4"];
        cluster.apply(&load("load", 1, &arguments, 256, "{ timeout: 60s }"))?;

        let home = cluster.wait_running("load-0")?.node;
        let watcher = cluster.other_node(&home)?;
        cluster.load_client("load-0", &watcher)?;

        let create = |arguments: &[&str]| {
            let all = [&["checkpoint", "create", "load-0", "--leave-running"], arguments].concat();
            cluster.ctl(&all).map(drop)
        };
        create(&["--name", "first"])?;
        create(&["--name", "second", "--base", "first"])?;

        let bytes = |name: &str| -> Result<u64> {
            Ok(ready(cluster, name)?.file.context("no file")?.size_bytes)
        };
        let full = bytes("first")?;
        let less = bytes("second")?;
        ensure!(less < full / 3, "{less} of {full} bytes");

        // A deleted base checkpoint is no longer listed, but the incremental one still needs its
        // data.
        cluster.ctl(&["delete", "checkpoint", "first"])?;
        ensure!(cluster.checkpoint("first").is_err(), "the deleted checkpoint is still listed");
        let file = cluster.dir().join("exported.dray");
        cluster.ctl(&["checkpoint", "export", "second", "-o", &file.to_string_lossy()])?;
        cluster.ctl(&["checkpoint", "restore", "second", "--wait"])?;
        cluster.wait_running("load-0")?;
        cluster
            .load_client("load-0", &watcher)?
            .check()
            .context("state check failed after the rollback")?;
        cluster.ctl(&["checkpoint", "import", &file.to_string_lossy(), "--name", "third"])?;
        let copy = ["checkpoint", "restore", "--no-wait", "third", "--as", "twin"];
        cluster.ctl(&[&copy[..], &["--allow-shared-random-state"]].concat())?;

        let one = cluster.wait_running("load-0")?;
        let twin = cluster.wait_running("twin-0")?;
        ensure!(one.ip != twin.ip, "the clone has the original's IP address");
        cluster
            .load_client("twin-0", &watcher)?
            .check()
            .context("state check of the clone failed")?;
        cluster
            .load_client("load-0", &watcher)?
            .check()
            .context("state check of the original failed after cloning")?;

        let target = cluster.other_node(&twin.node)?;
        cluster.migrate_and_wait("twin-0", &target)?;
        cluster
            .load_client("twin-0", &watcher)?
            .check()
            .context("state check of the clone failed after migration")?;

        let damaged = std::fs::read(&file)?;
        std::fs::write(&file, &damaged[..damaged.len() / 2])?;
        let refused = cluster.ctl_refused(
            &["checkpoint", "import", &file.to_string_lossy(), "--name", "bad"],
            b"",
        )?;
        ensure!(refused.contains("file"), "{refused}");
        std::fs::remove_file(&file)?;
        ["second", "third"]
            .iter()
            .try_for_each(|name| cluster.ctl(&["delete", "checkpoint", name]).map(drop))
    })
}

#[test]
fn node_loss_restores_latest_checkpoint() -> Result<()> {
    with_cluster("restored-elsewhere", THREE_NODES, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&format!("{}  onNodeLoss: restore\n", redis(1, "20s")))?;
        let home = cluster.wait_running("redis-0")?.node;
        let watcher = cluster.other_node(&home)?;
        redis_command(cluster, "redis-0", &watcher, "SET key early")?;
        cluster.ctl(&["checkpoint", "create", "redis-0", "--name", "safe", "--leave-running"])?;
        redis_command(cluster, "redis-0", &watcher, "SET key late")?;
        wait_for_replication(cluster, "safe")?;
        cluster.power_off(&home)?;

        wait::until_ok("the task to run on another node", FAILOVER_TIMEOUT, || {
            let task = cluster.task("redis-0")?;
            ensure!(task.phase == "running" && task.node != home, "{task:?}");
            Ok(())
        })?;

        let node = cluster.task("redis-0")?.node;
        ensure!(
            redis_command(cluster, "redis-0", &node, "GET key")? == "early",
            "the task wasn't restored from the checkpoint"
        );

        cluster.up()
    })
}

#[test]
fn periodic_checkpoints_are_taken_and_pruned() -> Result<()> {
    with_cluster("checkpoint-policy", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&format!("{}  checkpoint: {{ interval: 2s, keep: 2 }}\n", counter()))?;
        cluster.wait_running("counter-0")?;

        let mut seen = std::collections::BTreeSet::new();
        wait::until_ok("five checkpoints to be taken", FAILOVER_TIMEOUT, || {
            let ready =
                cluster.checkpoints()?.into_iter().filter(|checkpoint| checkpoint.phase == "ready");
            seen.extend(ready.map(|checkpoint| checkpoint.name));
            ensure!(seen.len() >= 5, "{seen:?}");
            Ok(())
        })?;

        let kept = cluster.checkpoints()?;
        ensure!(kept.iter().filter(|c| c.phase == "ready").count() <= 3, "{kept:?}");
        ensure!(kept.iter().all(|c| c.origin == "policy" && c.phase != "failed"), "{kept:?}");

        // Remove the policy, so that no checkpoint is in progress when the test ends.
        cluster.apply(&counter())?;
        wait::until_ok("the last checkpoint to finish", WAIT_TIMEOUT, || {
            ensure!(
                cluster.checkpoints()?.iter().all(|c| c.phase == "ready"),
                "a checkpoint is in progress"
            );
            Ok(())
        })
    })
}

#[test]
fn failed_checkpoint_leaves_task_running() -> Result<()> {
    with_cluster("checkpoint-fails", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.wait_running("counter-0")?;
        let count = wait_for_count_above(cluster, 5)?;
        for (name, point) in [
            ("frozen", FaultPoint::SourceDumping),
            ("dumped", FaultPoint::SourceFrozen),
            ("written", FaultPoint::CheckpointWritten),
            ("tried", FaultPoint::CheckpointRestored),
        ] {
            let failpoint = cluster.failpoint(&before.node, point, FaultAction::Fail)?;
            let arguments = ["checkpoint", "create", "counter-0", "--name", name];
            let refused = cluster.ctl_refused(&arguments, b"")?;
            ensure!(refused.contains("failpoint"), "{name}: {refused}");
            failpoint.wait_reached()?;
            ensure!(cluster.checkpoint(name)?.phase == "failed", "checkpoint {name} didn't fail");
            wait_for_count_above(cluster, count)?;
        }

        // Kill the agent when the checkpoint file is almost complete.
        let pause =
            cluster.failpoint(&before.node, FaultPoint::CheckpointWritten, FaultAction::Pause)?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "killed", "--no-wait"])?;
        pause.wait_reached()?;
        cluster.kill(&before.node)?;
        drop(pause);
        cluster.up()?;

        wait::until_ok("the checkpoint to be ready or failed", WAIT_TIMEOUT, || {
            let checkpoint = cluster.checkpoint("killed")?;
            ensure!(checkpoint.phase != "taking", "the checkpoint is in progress");
            Ok(())
        })?;
        if !cluster.task("counter-0")?.suspended.is_empty() {
            cluster.ctl(&["checkpoint", "restore", "--no-wait", "killed"])?;
        }

        let now = cluster.wait_running("counter-0")?;
        ensure!(now.restarts == 0, "{now:?}");
        wait_for_count_above(cluster, count)?;

        cluster.audit()
    })
}

#[test]
fn failed_restore_is_retried_without_cold_start() -> Result<()> {
    with_cluster("restore-fails", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let before = cluster.wait_running("counter-0")?;
        let count = wait_for_count_above(cluster, 30)?;

        // A task that started from its image wouldn't have this marker file.
        cluster.ctl(&["exec", "counter-0", "--", "touch", "/kept"])?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "good", "--leave-running"])?;
        wait_for_replication(cluster, "good")?;
        for node in cluster.node_names().into_iter().filter(|node| *node != before.node) {
            cluster.ctl(&["cordon", &node])?;
        }

        let check_restored = || -> Result<()> {
            cluster.wait_running("counter-0")?;
            cluster
                .ctl(&["exec", "counter-0", "--", "ls", "/kept"])
                .context("the task started from its image")?;
            ensure!(read_counts(cluster)?.0 >= count, "the task lost its count");
            Ok(())
        };

        let failpoint =
            cluster.failpoint(&before.node, FaultPoint::CheckpointRestored, FaultAction::Fail)?;
        cluster.ctl(&["checkpoint", "restore", "--no-wait", "good"])?;
        failpoint.wait_reached()?;
        check_restored()?;

        // Kill the agent before anything is unpacked, and again while the restored processes are
        // held.
        for point in [FaultPoint::TargetPrepared, FaultPoint::CheckpointRestored] {
            let pause = cluster.failpoint(&before.node, point, FaultAction::Pause)?;
            cluster.ctl(&["checkpoint", "restore", "--no-wait", "good"])?;
            pause.wait_reached()?;
            cluster.kill(&before.node)?;
            drop(pause);
            cluster.up()?;
            check_restored().with_context(|| format!("killed at {}", point.name()))?;
        }

        for node in cluster.node_names().iter() {
            cluster.ctl(&["uncordon", node]).map(drop)?;
        }

        cluster.audit()
    })
}
