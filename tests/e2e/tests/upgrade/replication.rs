//! Volume replicas, failovers, images and the copies of checkpoints work between releases, in both
//! directions.

use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_binaries};
use dray_e2e::wait;

use crate::releases::{Releases, check_runs_from, wait_for_nodes};
use crate::{WAIT_TIMEOUT, volume};

/// The third node only keeps the cluster at the earlier release's version while another is off.
const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 3 };

#[test]
fn data_is_copied_and_fails_over_between_releases() -> Result<()> {
    let releases = Releases::find()?;

    with_binaries("upgrade-replicas", SIZE, &releases.earlier, |cluster| {
        cluster.ctl(&["cordon", "node-3"])?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.import("busybox")?;
        cluster.apply(&volume::manifest("db", "replicas: 2, replicationInterval: 5s"))?;
        ensure!(cluster.wait_running("db-0")?.node == "node-1", "the task is on another node");

        releases.upgrade(cluster, &["scheduler-1", "node-2"])?;
        cluster.ctl(&["uncordon", "node-2"])?;
        copy_and_fail_over(cluster, "node-1", "node-2").context("to the current release")?;

        cluster.use_binaries(&releases.earlier);
        cluster.ctl(&["local", "reboot", "node-1"])?;
        check_runs_from(cluster, "node-1", &releases.earlier)?;
        wait_for_nodes(cluster)?;
        copy_and_fail_over(cluster, "node-2", "node-1").context("to the earlier release")?;

        cluster.use_binaries(&releases.current);
        cluster.ctl(&["local", "reboot", "node-2"])?;
        wait_for_nodes(cluster)
    })
}

/// Has `source`, which runs the task, copy its data to `target`, and then powers it off.
fn copy_and_fail_over(cluster: &Cluster, source: &str, target: &str) -> Result<()> {
    copy_checkpoint(cluster, source)?;
    copy_image(cluster, source, target)?;

    // The first snapshot is complete, and the second has only the changes.
    let mut contents = String::new();
    for _snapshot in 0..2 {
        contents = volume::write(cluster, "db-0")?;
        wait_for_replica(cluster, target, SystemTime::now())?;
    }

    cluster.power_off(source)?;
    for command in [["node", "off", source], ["volume", "failover", "db-0"]] {
        wait::until_ok(&command.join(" "), WAIT_TIMEOUT, || cluster.ctl(&command).map(drop))?;
    }
    wait::until("the task to fail over", WAIT_TIMEOUT, || {
        Ok((cluster.wait_running("db-0")?.node == target).then_some(()))
    })?;
    volume::check(cluster, "db-0", &contents)
}

/// Takes a checkpoint, and waits until the other schedulable node has it too.
fn copy_checkpoint(cluster: &Cluster, source: &str) -> Result<()> {
    cluster.ctl(&["checkpoint", "create", "db-0", "--name", source, "--leave-running"])?;
    wait::until_ok("a copy of the checkpoint", WAIT_TIMEOUT, || {
        let mut holders = cluster.checkpoint(source)?.holders;
        holders.sort();
        ensure!(holders == ["node-1", "node-2"], "{holders:?}");
        Ok(())
    })
}

/// Creates an image on `source`, and runs it on `target`.
fn copy_image(cluster: &Cluster, source: &str, target: &str) -> Result<()> {
    let image = format!("from-{source}:1");
    cluster.ctl(&["exec", "db-0", "--", "sh", "-c", &format!("echo {source} >/origin")])?;
    cluster.ctl(&["image", "commit", "db-0", &image])?;

    cluster.ctl(&["cordon", source])?;
    cluster
        .apply(&dray_e2e::manifest::shell("copy", 1, "sleep 999").replace("busybox:1", &image))?;
    ensure!(cluster.wait_running("copy-0")?.node == target, "the copy runs on another node");
    let origin = cluster.ctl(&["exec", "copy-0", "--", "cat", "/origin"])?;
    ensure!(origin.trim() == source, "the image is from {origin}");

    cluster.ctl(&["delete", "workload", "copy", "--wait"])?;
    cluster.ctl(&["uncordon", source]).map(drop)
}

/// Waits until `node` has a snapshot of the task's volume that was taken after `time`.
fn wait_for_replica(cluster: &Cluster, node: &str, time: SystemTime) -> Result<()> {
    wait::until_ok(&format!("a new snapshot on {node}"), WAIT_TIMEOUT, || {
        let volume = cluster.volumes()?.into_iter().find(|volume| volume.name == "db-0/data");
        let replica = volume.and_then(|volume| volume.copy).context("there is no replica")?;
        let at = replica.at.as_deref().context("the replica has no snapshot")?;
        ensure!(replica.node == node && humantime::parse_rfc3339(at)? > time, "{replica:?}");
        Ok(())
    })
}
