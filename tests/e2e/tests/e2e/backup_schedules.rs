//! The cluster takes and restores backups itself, whichever scheduler leads.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::{short_or_full, wait};
use nix::sys::signal::{Signal, kill};
use nix::sys::stat::Mode;
use nix::unistd::{Pid, mkfifo};
use serde_json::Value;

use crate::scheduler_data_loss::follow_runbook;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the manifest of the secret `backup`.
pub(crate) fn secret(namespace: &str, password: &str) -> String {
    format!(
        "{{ apiVersion: dray/v1, kind: Secret, metadata: {{ name: backup, namespace: {namespace} \
         }}, data: {{ RESTIC_PASSWORD: {password} }} }}"
    )
}

/// Returns the manifest of the schedule `all`, which uses [`secret`].
pub(crate) fn schedule(namespace: &str, repository: &Path, settings: &str) -> String {
    format!(
        "{{ apiVersion: dray/v1, kind: BackupSchedule, metadata: {{ name: all, namespace: \
         {namespace} }}, spec: {{ repository: {repository:?}, secret: backup, createRepository: \
         true, {settings} }} }}"
    )
}

/// Waits until the schedule's `Ready` condition has `reason`, and a message that contains `text`.
pub(crate) fn wait_for_condition(
    cluster: &Cluster,
    namespace: &str,
    reason: &str,
    text: &str,
) -> Result<()> {
    wait::until_ok(&format!("the schedule to be {reason}"), WAIT_TIMEOUT, || {
        let shown = cluster.ctl(&["-n", namespace, "describe", "backupschedule", "all"])?;
        let status = shown.lines().find(|line| line.starts_with("Status:")).unwrap_or_default();
        ensure!(status.contains(&format!(" {reason}: ")) && status.contains(text), "{shown}");
        Ok(())
    })
}

fn snapshots(repository: &Path) -> BTreeSet<OsString> {
    let files = fs::read_dir(repository.join("snapshots")).into_iter().flatten().flatten();
    files.map(|file| file.file_name()).filter(|id| id.len() == 64).collect()
}

/// Starts a workload with a volume in the namespace `shop`, and runs a script in it.
fn run_in_new_workload(cluster: &Cluster, name: &str, script: &str) -> Result<()> {
    let volumes = "volumes: [{ name: data, mountPath: /data, size: 16Mi }]\n        image:";
    let manifest = shell(name, 1, "trap 'exit 0' TERM; while sleep 0.1; do :; done")
        .replace("image:", volumes);
    cluster.apply(&manifest.replace("metadata: {", "metadata: { namespace: shop,"))?;

    let task = format!("{name}-0.shop");
    wait::until_ok(script, WAIT_TIMEOUT, || {
        cluster.ctl(&["exec", &task, "--", "sh", "-c", script]).map(drop)
    })
}

#[test]
fn schedule_survives_its_leader_and_is_restored() -> Result<()> {
    let offsite = tempfile::tempdir()?;
    with_cluster("backup-schedule", ClusterSize { schedulers: 3, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
        if short_or_full(false, true) {
            requested_backup_restores_deleted_file(cluster)?;
        }

        cluster.ctl(&["namespace", "create", "shop"])?;
        run_in_new_workload(
            cluster,
            "db",
            "head -c 1000000 /dev/urandom >/data/blob && sha256sum /data/blob >/data/sum",
        )?;

        cluster.apply(&secret("shop", "hunter2"))?;
        cluster.apply(&schedule("shop", &cluster.dir().join("elsewhere"), "interval: 1s"))?;
        wait_for_condition(cluster, "shop", "Failed", "backup_dirs")?;

        let repository = cluster.dir().join("backups/shop");
        cluster.apply(&schedule("shop", &repository, "interval: 1s, keepLast: 1"))?;
        let mut seen = BTreeSet::new();
        wait::until("a second backup", WAIT_TIMEOUT, || {
            seen.extend(snapshots(&repository));
            Ok((seen.len() > 1).then_some(()))
        })?;
        cluster.apply(&schedule("shop", &repository, "interval: 1h, keepLast: 1"))?;
        wait_for_condition(cluster, "shop", "BackedUp", "")?;

        let kept = snapshots(&repository);
        ensure!(kept.len() == 1, "expired backups remain: {kept:?}");

        let leader = cluster.leader()?;
        cluster.kill(&leader)?;
        cluster.leader_after(&leader)?;
        cluster.apply(&secret("shop", "guessed"))?;
        wait_for_condition(cluster, "shop", "Failed", "wrong password")?;

        // A repository that has vanished isn't silently replaced, and a stale lock's SIGHUP kills
        // no scheduler.
        let unmounted = cluster.dir().join("unmounted");
        fs::rename(&repository, &unmounted)?;
        cluster.apply(&secret("shop", "again"))?;
        wait_for_condition(cluster, "shop", "Failed", "it has had backups")?;
        fs::rename(&unmounted, &repository)?;
        cluster.ctl(&["local", "kill", &cluster.leader()?, "--signal", "HUP"])?;
        cluster.apply(&secret("shop", "hunter2"))?;
        wait_for_condition(cluster, "shop", "BackedUp", "")?;
        ensure!(snapshots(&repository) == kept, "the new leader took a backup that wasn't due");
        cluster.ctl(&["local", "start", &leader])?;

        let events = cluster.ctl(&["-n", "shop", "get", "events", "-o", "json"])?;
        ensure!(
            ["BackupFailed", "BackupRecovered"].iter().all(|text| events.contains(text)),
            "{events}"
        );
        ensure!(
            ["hunter2", "guessed", "\"Export\""].iter().all(|text| !events.contains(text)),
            "{events}"
        );

        copy_into(&repository, offsite.path())?;
        let restore = "-n shop volume restore db-0/data --schedule all --as copy-0/data -o json";
        let restored: Value = serde_json::from_str(&ctl(cluster, restore)?)?;
        ensure!(restored["backup"]["task"] == "db-0.shop", "{restored}");
        run_in_new_workload(cluster, "copy", "sha256sum -c /data/sum")
    })?;

    new_cluster_needs_only_the_repository(&offsite.path().join("shop"))
}

fn new_cluster_needs_only_the_repository(repository: &Path) -> Result<()> {
    with_cluster("backup-disaster", ClusterSize { schedulers: 1, nodes: 1 }, |cluster| {
        let backups = cluster.dir().join("backups");
        copy_into(repository, &backups)?;
        fs::write(cluster.dir().join("backup.key"), "hunter2\n")?;
        let manifest = schedule("shop", &backups.join("shop"), "interval: 6h, suspended: true");
        fs::write(cluster.dir().join("schedule.yaml"), manifest)?;

        let shown = follow_runbook(cluster, "Restore volumes into a new cluster")?;
        ensure!(shown.contains("volume/db-0.shop/data created"), "{shown}");
        cluster.import("busybox")?;
        run_in_new_workload(cluster, "db", "sha256sum -c /data/sum")?;

        // The same repository, through a schedule of another namespace.
        cluster.apply(&secret("default", "hunter2"))?;
        let foreign = schedule("default", &backups.join("shop"), "interval: 6h, suspended: true");
        cluster.apply(&foreign)?;
        let listed = ctl(cluster, "volume list-backups all -o json")?;
        ensure!(listed.contains("\"shop\"") && !listed.contains("db-0"), "{listed}");
        refused(cluster, "volume restore db-0.shop --schedule all.default", "namespace shop")
    })
}

/// The task keeps writing while its volume is backed up. A later restore recovers a deleted file.
fn requested_backup_restores_deleted_file(cluster: &Cluster) -> Result<()> {
    let script = "trap 'exit 0' TERM; while sleep 0.05; do echo $((n=n+1)) >> /data/count; done";
    let volumes = "volumes: [{ name: data, mountPath: /data, size: 64Mi }]\n        image:";
    cluster.apply(&shell("db", 1, script).replace("image:", volumes))?;
    cluster.wait_running("db-0")?;
    let inside = |script: &str| cluster.ctl(&["exec", "db-0", "--", "sh", "-c", script]);
    inside("head -c 30000000 /dev/urandom > /data/blob; sha256sum /data/blob > /data/sum")?;

    let repository = cluster.dir().join("backups/default");
    let manifest = schedule("default", &repository, "interval: 1h, keepLast: 2, suspended: true");
    cluster.apply(&secret("default", "secret"))?;
    cluster.apply(&manifest.replace("createRepository: true", "createRepository: false"))?;
    refused(cluster, "volume backup all", "set `createRepository: true`")?;
    cluster.apply(&manifest)?;
    ctl(cluster, "volume backup all")?;
    interrupted_restore_leaves_all_or_nothing(cluster, &repository)?;

    let size = || anyhow::Ok(packs(&repository)?.iter().map(|(bytes, _)| bytes).sum::<u64>());
    let first = size()?;
    ctl(cluster, "volume backup all")?;
    let second = size()?;
    ensure!(
        second < first + first / 2,
        "the second backup wasn't deduplicated: the repository grew from {first} to {second} bytes"
    );
    let listed = ctl(cluster, "volume list-backups all -o name")?;
    ensure!(listed.lines().count() == 2, "two requests took these backups:\n{listed}");

    cluster.apply(&secret("default", "guessed"))?;
    refused(cluster, "volume restore db-0/data --schedule all", "wrong password")?;
    cluster.apply(&secret("default", "secret"))?;
    inside("rm /data/blob")?;
    repeated_request_restores_once(cluster)?;

    ctl(cluster, "scale --no-wait db --replicas 0")?;
    wait::until_ok("the volume to be unused", WAIT_TIMEOUT, || {
        ctl(cluster, "volume attach db-0/data.1 db-0/data").map(drop)
    })?;
    ctl(cluster, "scale db --replicas 1 --wait --timeout 30s")?;
    inside("sha256sum -c /data/sum")?;

    let nothing = cluster.ctl_refused(&["volume", "import", "db-0/data"], b"no volume")?;
    ensure!(nothing.contains("import db-0/data"), "{nothing}");
    ensure!(cluster.volumes()?.len() == 3, "{:?}", cluster.volumes()?);

    Ok(())
}

/// Creates `db-0/data.1`. The repository's only backup fills one pack of 16 MiB and a smaller one.
/// With a FIFO in place of the smaller pack, restic hangs in the middle of the volume.
fn interrupted_restore_leaves_all_or_nothing(cluster: &Cluster, repository: &Path) -> Result<()> {
    let (_, pack) = packs(repository)?.into_iter().nth_back(1).context("too few packs")?;
    let hidden = cluster.dir().join("pack");
    fs::rename(&pack, &hidden)?;
    mkfifo(&pack, Mode::S_IRWXU)?;

    let mut canceled = start_restore(cluster)?;
    kill(Pid::from_raw(i32::try_from(canceled.id())?), Signal::SIGINT)?;
    ensure!(canceled.wait()?.code() == Some(130), "Ctrl-C didn't interrupt the restore");
    wait_for_imports(cluster, 0)?;

    // `clusterctl` calls the first scheduler, and fails over to the second.
    let orphaned = start_restore(cluster)?;
    fs::rename(&hidden, &pack)?;
    cluster.kill("scheduler-1")?;
    let output = orphaned.wait_with_output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(printed.contains("volume/db-0/data.1 created"), "{output:?}");

    ctl(cluster, "local start scheduler-1")?;
    wait_for_imports(cluster, 1)
}

/// Starts a restore, and returns once the node has a part of the volume.
fn start_restore(cluster: &Cluster) -> Result<Child> {
    let arguments = ["volume", "restore", "db-0/data", "--schedule", "all", "--timeout", "90s"];
    let child = cluster.command(&arguments)?.stdout(Stdio::piped()).spawn()?;
    wait_for_imports(cluster, 1)?;
    ensure!(cluster.volumes()?.len() == 1, "a partial restore is listed");
    Ok(child)
}

/// Creates `db-0/data.2`, with two simultaneous calls over REST and a later one.
fn repeated_request_restores_once(cluster: &Cluster) -> Result<()> {
    let socket = cluster.layout().socket(cluster.member("scheduler-2")?);
    let url = "http://localhost/v1/volumes/db-0:restore?schedule=all&requestId=once";
    let call = || {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--request", "POST", url, "--unix-socket"]);
        curl.arg(&socket).stdout(Stdio::piped()).spawn()
    };

    let [first, second] = [call()?, call()?];
    let simultaneous = [first.wait_with_output()?, second.wait_with_output()?];
    for output in simultaneous.into_iter().chain([call()?.wait_with_output()?]) {
        let lines = String::from_utf8(output.stdout)?;
        ensure!(lines.lines().last().is_some_and(|last| last.contains("data.2\"")), "{lines}");
    }

    wait_for_imports(cluster, 2)
}

/// Waits until the node has the directories of `count` imports, whether complete or not.
fn wait_for_imports(cluster: &Cluster, count: usize) -> Result<()> {
    let volumes = cluster.layout().data_dir(cluster.member("node-1")?).join("volumes");
    wait::until_ok(&format!("{count} imports on the node"), WAIT_TIMEOUT, || {
        let dirs = fs::read_dir(&volumes)?.flatten().map(|dir| dir.file_name());
        let imports: Vec<_> = dirs.filter(|dir| dir.to_string_lossy().contains("@i-")).collect();
        ensure!(imports.len() == count, "{imports:?}");
        Ok(())
    })
}

/// Returns the sizes and paths of a repository's data files, the smallest first.
fn packs(repository: &Path) -> Result<Vec<(u64, PathBuf)>> {
    let mut packs = Vec::new();
    for dir in fs::read_dir(repository.join("data"))? {
        for file in fs::read_dir(dir?.path())? {
            let file = file?;
            packs.push((file.metadata()?.len(), file.path()));
        }
    }

    packs.sort();
    Ok(packs)
}

fn copy_into(repository: &Path, dir: &Path) -> Result<()> {
    fs::create_dir_all(dir)?;
    let status = Command::new("cp").arg("-a").args([repository, dir]).status()?;
    ensure!(status.success(), "failed to copy {}", repository.display());
    Ok(())
}

fn ctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ctl(&line.split(' ').collect::<Vec<_>>())
}

fn refused(cluster: &Cluster, line: &str, wanted: &str) -> Result<()> {
    let error = cluster.ctl_refused(&line.split(' ').collect::<Vec<_>>(), b"")?;
    ensure!(error.contains(wanted), "{line}: {error}");
    Ok(())
}
