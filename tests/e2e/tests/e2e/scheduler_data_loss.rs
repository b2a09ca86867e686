//! Running tasks survive the loss or rollback of the schedulers' data.

use crate::QUORUM;
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::{redis, shell};
use dray_e2e::wait;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// An idle script whose PIDs never change.
const IDLE_SCRIPT: &str = "trap exit TERM; sleep 600 & wait";
const SCHEDULERS: [&str; 3] = ["scheduler-1", "scheduler-2", "scheduler-3"];

/// Replaces the files in `to` with those in `from`, or empties `to` if `from` is `None`.
fn replace_files(from: Option<&Path>, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    fs::remove_dir_all(to)?;
    fs::create_dir(to)?;
    for file in from.map(Path::read_dir).transpose()?.into_iter().flatten() {
        let file = file?;
        if file.path().is_file() {
            fs::copy(file.path(), to.join(file.file_name()))?;
        }
    }
    Ok(())
}

fn back_up(cluster: &Cluster, name: &str) -> Result<()> {
    SCHEDULERS.iter().try_for_each(|scheduler| {
        replace_files(Some(&cluster.data_dir(scheduler)?), &cluster.dir().join(name).join(scheduler))
    })
}

/// Restarts all schedulers with a backup, or with empty data directories.
fn restore(cluster: &Cluster, backup: Option<&str>) -> Result<()> {
    SCHEDULERS.iter().try_for_each(|scheduler| cluster.kill(scheduler))?;
    for scheduler in SCHEDULERS {
        let backup = backup.map(|name| cluster.dir().join(name).join(scheduler));
        replace_files(backup.as_deref(), &cluster.data_dir(scheduler)?)?;
        cluster.ctl(&["local", "start", scheduler])?;
    }
    Ok(())
}

fn wait_for_unhealthy_status(cluster: &Cluster, texts: &[&str]) -> Result<()> {
    wait::until_ok(&format!("the cluster status to contain {texts:?}"), WAIT_TIMEOUT, || {
        let output = cluster.ctl_output(&["cluster", "status"], b"")?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        ensure!(!output.status.success() && texts.iter().all(|text| stdout.contains(text)), "{stdout}");
        Ok(())
    })
}

#[test]
fn wiped_schedulers_keep_containers_and_images() -> Result<()> {
    with_cluster("schedulers-wiped", QUORUM, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let task = cluster.wait_running("redis-0")?;
        let (client, processes) =
            (cluster.start_counter("redis-0", &task.node)?, cluster.processes_of("redis-0")?);
        back_up(cluster, "newest")?;

        restore(cluster, None)?;
        wait_for_unhealthy_status(cluster, &["no data", "node-1: the node belongs to cluster"])?;
        wait::until_ok("all schedulers to refuse a bootstrap", WAIT_TIMEOUT, || {
            let refusal = cluster.ctl_refused(&["cluster", "bootstrap"], b"")?;
            ensure!(refusal.contains("disks are mounted"), "{refusal}");
            Ok(())
        })?;
        cluster.ctl(&["cluster", "bootstrap", "--force"])?;
        cluster.restart(&task.node)?;
        wait_for_unhealthy_status(
            cluster,
            &["leader", &format!("{}: the node belongs to cluster", task.node)],
        )?;
        wait::until_ok("the restarted agent to contact the new cluster", WAIT_TIMEOUT, || {
            ensure!(
                cluster.log(&task.node)?.contains("but the scheduler belongs to cluster"),
                "cluster mismatch not logged"
            );
            Ok(())
        })?;

        restore(cluster, Some("newest"))?;
        cluster.up()?;
        cluster.ctl(&["scale", "workload", "redis", "--replicas", "2", "--wait", "--timeout", "60s"])?;
        ensure!(cluster.processes_of("redis-0")? == processes, "the task's processes changed");
        client.wait_for_progress(WAIT_TIMEOUT)?;
        let tally = client.stop();
        ensure!(tally.errors.is_empty(), "client errors: {:?}", tally.errors);
        Ok(())
    })
}

#[test]
fn stale_scheduler_backup_puts_cluster_on_hold() -> Result<()> {
    with_cluster("schedulers-restored", QUORUM, |cluster| {
        cluster.import("redis")?;
        cluster.import("busybox")?;
        cluster.apply(&redis(1, "20s"))?;
        let source = cluster.wait_running("redis-0")?.node;
        let target = cluster.node_names().into_iter().find(|node| *node != source).context("nodes")?;
        back_up(cluster, "old")?;
        cluster.migrate_and_wait("redis-0", &target)?;
        let volume = "        volumes: [{ name: data, mountPath: /data }]\n        resources:";
        cluster.apply(&shell("newer", 1, IDLE_SCRIPT).replace("        resources:", volume))?;
        cluster.wait_running("newer-0")?;
        let client = cluster.start_counter("redis-0", &source)?;
        let processes =
            || Ok::<_, anyhow::Error>([cluster.processes_of("redis-0")?, cluster.processes_of("newer-0")?]);
        let before = processes()?;
        back_up(cluster, "newest")?;

        restore(cluster, Some("old"))?;
        let restored = Instant::now();
        wait_for_unhealthy_status(cluster, &["ON HOLD", &format!("{target} has seen entry")])?;
        let refusal = cluster.ctl_refused(&["scale", "workload", "redis", "--replicas", "2"], b"")?;
        ensure!(refusal.contains("on hold"), "{refusal}");
        // Stay on hold for longer than a lease lasts.
        while restored.elapsed() < Duration::from_secs(12) {
            client
                .wait_for_progress(Duration::from_secs(2))
                .context("client stalled while the cluster was on hold")?;
            ensure!(processes()? == before, "the tasks' processes changed");
            std::thread::sleep(Duration::from_millis(250));
        }
        restore(cluster, Some("newest"))?;
        cluster.up()?;
        cluster.audit()?;
        let tally = client.stop();
        ensure!(
            tally.errors.is_empty() && processes()? == before,
            "processes changed, or client errors: {:?}",
            tally.errors
        );

        restore(cluster, Some("old"))?;
        wait_for_unhealthy_status(cluster, &["ON HOLD"])?;
        ensure!(
            cluster.ctl_refused(&["cluster", "resume"], b"")?.contains("--force"),
            "the error doesn't suggest --force"
        );
        cluster.ctl(&["cluster", "resume", "--force"])?;
        wait::until_ok("the nodes to converge on the restored Raft log", WAIT_TIMEOUT, || {
            ensure!(
                cluster.nodes_running("redis-0")? == [source.clone()]
                    && cluster.nodes_running("newer-0")?.is_empty()
            );
            Ok(())
        })?;
        let volumes: Vec<String> = cluster.volumes()?.into_iter().map(|volume| volume.name).collect();
        ensure!(volumes == ["newer-0/data.1"], "{volumes:?}");
        Ok(())
    })
}
