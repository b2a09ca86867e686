//! A task never leaves its share, or a lock on it. A bind mount stands for the network file system.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;

use crate::TWO_NODES;

const DRY_RUN: [&str; 5] = ["migrate", "app-0", "--to", "node-2", "--dry-run"];

#[test]
fn node_offers_a_path_only_while_the_same_share_is_mounted() -> Result<()> {
    with_cluster("shares", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let manifest =
            shell("app", 1, "while true; do echo x >/lib/shared/upload; sleep 0.1; done");
        let (share, point) = start_on_first_node(cluster, &manifest)?;
        cluster.wait_for_output(&DRY_RUN, "is not mounted on the node")?;

        let other = cluster.dir().join("other");
        fs::create_dir(&other)?;
        mount(cluster, "node-2", &other, &point)?;
        cluster.wait_for_output(&DRY_RUN, "has another share")?;

        // The nodes agree now, but the task would find other files.
        mount(cluster, "node-1", &other, &point)?;
        cluster.wait_for_output(&DRY_RUN, "a share that the node has replaced")?;
        cluster.ctl(&["local", "exec", "node-1", "umount", &point.to_string_lossy()])?;
        cluster.wait_for_output(&DRY_RUN, "has another share")?;

        // The task keeps its mount, so it can still leave a node that has lost the share.
        cluster.ctl(&["local", "exec", "node-1", "umount", &point.to_string_lossy()])?;
        cluster.wait_for_output(&["get", "node", "node-1", "-o", "yaml"], "hostPaths: {}")?;
        mount(cluster, "node-2", &share, &point)?;
        cluster.wait_for_output(&DRY_RUN, "can be migrated")?;
        cluster.migrate_and_wait("app-0", "node-2")?;

        cluster.ctl(&["cluster", "reboot", "node-1", "--no-wait"])?;
        cluster.wait_for_output(&["cluster", "maintenance"], "waiting for shared path")?;
        mount(cluster, "node-1", &share, &point)?;
        cluster.wait_for_output(&["cluster", "maintenance"], "Completed")?;

        ensure!(share.join("upload").exists(), "the task hasn't written to the share");
        ensure!(!point.join("upload").exists(), "the task has written to the local disk");
        Ok(())
    })
}

/// Holds a lock of its own, and one on the share while the file `wanted` exists there.
const LOCKER: &str = include_str!("shared_paths/locker.py");

#[test]
fn lock_on_a_shared_path_is_a_named_blocker() -> Result<()> {
    with_cluster("shared-lock", TWO_NODES, |cluster| {
        cluster.import("python")?;
        let manifest = shell("app", 1, LOCKER)
            .replace("busybox:1", "python:3.11\n        user: '0'")
            .replace("/bin/sh", "python3")
            .replace("migration: {", "migration: { allowFileRenumbering: true,");
        let (share, point) = start_on_first_node(cluster, &manifest)?;
        mount(cluster, "node-2", &share, &point)?;
        cluster.wait_for_output(&DRY_RUN, "can be migrated")?;

        // The lock is taken after the preflight checks.
        let blocker = "holds a lock on /usr/lib/shared/lock";
        let pause = cluster.failpoint("node-1", FaultPoint::SourceConverged, FaultAction::Pause)?;
        let migration = cluster.migrate("app-0", "node-2")?;
        pause.wait_reached()?;
        fs::write(share.join("wanted"), "")?;
        cluster.wait_for_output(&["logs", "app-0"], "held")?;
        drop(pause);
        let ended = cluster.wait_for_migration(&migration)?;
        ensure!(format!("{ended:?}").contains(blocker), "{ended:?}");

        cluster.wait_for_output(&DRY_RUN, blocker)?;
        cluster.wait_for_output(&["get", "task", "app-0", "-o", "json"], blocker)?;

        fs::remove_file(share.join("wanted"))?;
        cluster.wait_for_output(&DRY_RUN, "can be migrated")?;
        cluster.migrate_and_wait("app-0", "node-2").map(drop)
    })
}

pub(crate) fn mount(cluster: &Cluster, node: &str, share: &Path, point: &Path) -> Result<()> {
    let script = format!("mount --bind {share:?} {point:?}");
    cluster.ctl(&["local", "exec", node, "--", "sh", "-c", &script]).map(drop)
}

/// Configures a shared path on both nodes, mounts it only on node-1, and starts `app-0` with it.
/// Returns the share and the mount point. In the Python image, `/lib` is a symlink.
fn start_on_first_node(cluster: &Cluster, manifest: &str) -> Result<(PathBuf, PathBuf)> {
    let share = cluster.dir().join("share");
    let point = cluster.dir().join("point");
    fs::create_dir(&share)?;
    fs::create_dir(&point)?;

    mount(cluster, "node-1", &share, &point)?;
    for node in cluster.node_names() {
        cluster.configure(&node, &format!("shared_paths = [\"{}:rw\"]\n", point.display()))?;
    }

    let uses =
        format!("hostPaths: [{{ path: {point:?}, mountPath: /lib/shared }}]\n        resources:");
    cluster.apply(&manifest.replace("resources:", &uses))?;
    ensure!(cluster.wait_running("app-0")?.node == "node-1", "the task runs without its share");
    Ok((share, point))
}
