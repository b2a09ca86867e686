//! Nodes store checkpoints encrypted, and exports open anywhere.

use std::collections::HashSet;
use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::manifest::shell;

use super::wait_for_replication;
use crate::TWO_NODES;

const PIECE_BYTES: usize = 16;

/// Writes a secret file. Random bytes don't compress, so a plain file shows them.
const SCRIPT: &str = "head -c 262144 /dev/urandom >/secret; trap 'exit 0' TERM; \
                      while true; do echo ready; sleep 0.2; done";

#[test]
fn stored_checkpoint_is_unreadable_but_opens_after_a_rotation_and_as_an_export() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let export = scratch.path().join("saved.ckpt");
    let export_arg = export.to_string_lossy();
    let mut secret = Vec::new();

    with_cluster("checkpoint-keys", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("app", 1, SCRIPT))?;
        let home = cluster.wait_running("app-0")?.node;
        cluster.wait_for_output(&["logs", "app-0"], "ready")?;
        secret = read_secret(cluster, "app-0")?;

        cluster.ctl(&["checkpoint", "create", "app-0", "--name", "full", "--leave-running"])?;
        wait_for_replication(cluster, "full")?;
        ensure_unreadable(cluster, "full", &secret)?;

        // The base has the old key, and the checkpoint that builds on it has the new one.
        cluster.ctl(&["cluster", "rotate-key"])?;
        cluster.ctl(&["checkpoint", "create", "app-0", "--name", "saved", "--base", "full"])?;
        cluster.ctl(&["cordon", &home])?;
        cluster.ctl(&["checkpoint", "restore", "saved"])?;
        ensure!(cluster.wait_running("app-0")?.node != home, "the task is on the cordoned node");
        ensure!(read_secret(cluster, "app-0")? == secret, "the task has lost its file");

        cluster.ctl(&["checkpoint", "export", "saved", "-o", &export_arg])?;
        ensure!(shows(&export, &secret)?, "the search can't find the secret in a plain file");
        Ok(())
    })?;

    with_cluster("checkpoint-import", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["checkpoint", "import", &export_arg])?;
        ensure_unreadable(cluster, "saved", &secret)?;

        let restore = ["checkpoint", "restore", "saved", "--as", "copy"];
        let refused = cluster.ctl_refused(&restore, b"")?;
        ensure!(refused.contains("--allow-shared-random-state"), "{refused}");
        ensure!(cluster.tasks()?.is_empty(), "the refused restore has created a task");

        cluster.ctl(&[&restore[..], &["--allow-shared-random-state"]].concat())?;
        ensure!(read_secret(cluster, "copy-0")? == secret, "the copy has another file");
        Ok(())
    })
}

fn read_secret(cluster: &Cluster, task: &str) -> Result<Vec<u8>> {
    let output = cluster.ctl_output(&["exec", task, "--", "cat", "/secret"], b"")?;
    ensure!(output.status.success() && !output.stdout.is_empty(), "{output:?}");
    Ok(output.stdout)
}

fn ensure_unreadable(cluster: &Cluster, checkpoint: &str, secret: &[u8]) -> Result<()> {
    for node in cluster.node_names() {
        let file = cluster.data_dir(&node)?.join(format!("checkpoints/{checkpoint}.dray"));
        ensure!(!shows(&file, secret)?, "{node} can read the checkpoint");
    }
    Ok(())
}

/// Whether a file contains a piece of the secret. Some pieces may be compressed with other data.
fn shows(file: &Path, secret: &[u8]) -> Result<bool> {
    let pieces: HashSet<&[u8]> = secret.chunks(PIECE_BYTES).collect();
    Ok(fs::read(file)?.windows(PIECE_BYTES).any(|window| pieces.contains(window)))
}
