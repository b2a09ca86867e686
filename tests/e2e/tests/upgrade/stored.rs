//! Checkpoints, volume archives and backups that the earlier release has written are restored,
//! both by the upgraded cluster and by a new one.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_binaries, with_cluster};

use crate::releases::{Releases, cluster_version, wait_for_cluster_version};
use crate::volume;

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 1 };

/// What the task had when each kind of copy was made.
struct Originals {
    /// The token in the memory of its process.
    token: String,
    checkpointed: String,
    archived: String,
    backed_up: String,
}

#[test]
fn checkpoints_archives_and_backups_of_the_earlier_release_are_restored() -> Result<()> {
    let releases = Releases::find()?;
    let offsite = tempfile::tempdir()?;
    let offsite = offsite.path();
    let mut originals = None;

    with_binaries("upgrade-stored", SIZE, &releases.earlier, |cluster| {
        let originals = originals.insert(write_copies(cluster, offsite)?);
        let version = cluster_version(cluster)?;
        releases.upgrade(cluster, &["scheduler-1", "node-1"])?;
        wait_for_cluster_version(cluster, version + 1)?;

        cluster.ctl(&["checkpoint", "restore", "second"])?;
        check_checkpoint(cluster, "db-0", originals)?;
        check_volume_copies(cluster, offsite, originals)?;

        // A checkpoint of the current release may build on one of the earlier.
        let contents = volume::write(cluster, "db-0")?;
        let create = "checkpoint create db-0 --name third --base second";
        cluster.ctl(&create.split(' ').collect::<Vec<_>>())?;
        cluster.ctl(&["checkpoint", "restore", "third"])?;
        ensure!(volume::token(cluster, "db-0")? == originals.token, "the task lost its memory");
        volume::check(cluster, "db-0", &contents)
    })?;

    let originals = originals.context("the earlier release has written nothing")?;
    with_cluster("upgrade-imported", SIZE, |cluster| {
        cluster.import("busybox")?;
        let file = offsite.join("db.ckpt");
        cluster.ctl(&["checkpoint", "import", &file.to_string_lossy(), "--name", "imported"])?;
        let restore = "checkpoint restore imported --as clone --allow-shared-random-state";
        cluster.ctl(&restore.split(' ').collect::<Vec<_>>())?;
        check_checkpoint(cluster, "clone-0", &originals)?;

        copy_into(&offsite.join("repository"), &cluster.dir().join("backups"))?;
        apply_schedule(cluster)?;
        check_volume_copies(cluster, offsite, &originals)
    })
}

/// Starts a task, makes each kind of copy with other contents of its volume, and saves the copies
/// in `offsite`.
fn write_copies(cluster: &Cluster, offsite: &Path) -> Result<Originals> {
    let path = |name: &str| offsite.join(name).to_string_lossy().into_owned();
    cluster.import("busybox")?;
    cluster.apply(&volume::manifest("db", ""))?;
    let token = volume::token(cluster, "db-0")?;

    let create = ["checkpoint", "create", "db-0", "--leave-running", "--name"];
    volume::write(cluster, "db-0")?;
    cluster.ctl(&[&create[..], &["first"]].concat())?;
    let checkpointed = volume::write(cluster, "db-0")?;
    cluster.ctl(&[&create[..], &["second", "--base", "first"]].concat())?;
    cluster.ctl(&["checkpoint", "export", "second", "-o", &path("db.ckpt")])?;

    let archived = volume::write(cluster, "db-0")?;
    cluster.ctl(&["volume", "export", "db-0", "-o", &path("db.vol")])?;

    let backed_up = volume::write(cluster, "db-0")?;
    apply_schedule(cluster)?;
    cluster.ctl(&["volume", "backup", "all"])?;
    copy_into(&cluster.dir().join("backups/repository"), offsite)?;

    Ok(Originals { token, checkpointed, archived, backed_up })
}

fn apply_schedule(cluster: &Cluster) -> Result<()> {
    let repository = cluster.dir().join("backups/repository");
    cluster.apply(&format!(
        "{{apiVersion: dray/v1, kind: Secret, metadata: {{name: backup}}, data: \
         {{RESTIC_PASSWORD: hunter2}}}}\n---\n\
         {{apiVersion: dray/v1, kind: BackupSchedule, metadata: {{name: all}}, spec: {{repository: \
         {repository:?}, secret: backup, createRepository: true, interval: 6h, suspended: true}}}}"
    ))
}

fn check_checkpoint(cluster: &Cluster, task: &str, originals: &Originals) -> Result<()> {
    ensure!(volume::token(cluster, task)? == originals.token, "{task} has lost its memory");
    volume::check(cluster, task, &originals.checkpointed)
}

/// Restores the archive and the backup as the volumes of two new workloads.
fn check_volume_copies(cluster: &Cluster, offsite: &Path, originals: &Originals) -> Result<()> {
    let archive = offsite.join("db.vol");
    cluster.ctl(&["volume", "import", "archived-0", "-i", &archive.to_string_lossy()])?;
    cluster.apply(&volume::manifest("archived", ""))?;
    volume::check(cluster, "archived-0", &originals.archived)?;

    cluster.ctl(&["volume", "restore", "db-0", "--schedule", "all", "--as", "restored-0"])?;
    cluster.apply(&volume::manifest("restored", ""))?;
    volume::check(cluster, "restored-0", &originals.backed_up)
}

fn copy_into(source: &Path, dir: &Path) -> Result<()> {
    std::fs::create_dir_all(dir)?;
    let status = Command::new("cp").arg("-a").args([source, dir]).status()?;
    ensure!(status.success(), "failed to copy {}", source.display());
    Ok(())
}
