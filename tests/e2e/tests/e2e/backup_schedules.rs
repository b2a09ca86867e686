//! The cluster takes scheduled backups itself, whichever scheduler leads.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::wait;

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
    let files = std::fs::read_dir(repository.join("snapshots")).into_iter().flatten().flatten();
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
    with_cluster("backup-schedule", ClusterSize { schedulers: 3, nodes: 1 }, |cluster| {
        cluster.import("busybox")?;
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
        std::fs::rename(&repository, &unmounted)?;
        cluster.apply(&secret("shop", "again"))?;
        wait_for_condition(cluster, "shop", "Failed", "it has had backups")?;
        std::fs::rename(&unmounted, &repository)?;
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

        let mut restore = cluster.command(&[
            "-n",
            "shop",
            "volume",
            "restore",
            "db-0/data",
            "--as",
            "copy-0/data",
        ])?;
        restore.env("RESTIC_REPOSITORY", &repository).env("RESTIC_PASSWORD", "hunter2");

        let restored = restore.env("XDG_CACHE_HOME", cluster.dir().join("cache")).output()?;
        ensure!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        run_in_new_workload(cluster, "copy", "sha256sum -c /data/sum")
    })
}
