//! Running tasks survive the loss or rollback of the schedulers' data.

use crate::QUORUM;
use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::{redis, shell};
use dray_e2e::wait;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

const SOON: Duration = Duration::from_secs(30);
/// An idle script whose PIDs never change.
const WAIT: &str = "trap exit TERM; sleep 600 & wait";
const SCHEDULERS: [&str; 3] = ["scheduler-1", "scheduler-2", "scheduler-3"];

/// Replaces the files in `to` with those in `from`, or empties `to` if `from` is `None`.
fn replace_files(from: Option<&Path>, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    to.read_dir()?.try_for_each(|file| fs::remove_file(file?.path()))?;
    for file in from.map(Path::read_dir).transpose()?.into_iter().flatten() {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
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

fn status_says(cluster: &Cluster, texts: &[&str]) -> Result<()> {
    wait::settled(&format!("the cluster status to contain {texts:?}"), SOON, || {
        let output = cluster.ctl_output(&["cluster", "status"], b"")?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(!output.status.success() && texts.iter().all(|text| said.contains(text)), "{said}");
        Ok(())
    })
}

#[test]
fn empty_schedulers_and_a_new_cluster_leave_containers_and_images_alone() -> Result<()> {
    with("schedulers-wiped", QUORUM, |cluster| {
        cluster.import("redis")?;
        cluster.apply(&redis(1, "20s"))?;
        let task = cluster.running("redis-0")?;
        let (client, processes) = (cluster.count("redis-0", &task.node)?, cluster.processes_of("redis-0")?);
        back_up(cluster, "newest")?;

        restore(cluster, None)?;
        status_says(cluster, &["no data", "node-1: the node belongs to cluster"])?;
        wait::settled("all schedulers to refuse a bootstrap", SOON, || {
            let refusal = cluster.ctl_refused(&["cluster", "bootstrap"], b"")?;
            ensure!(refusal.contains("disks are mounted"), "{refusal}");
            Ok(())
        })?;
        cluster.ctl(&["cluster", "bootstrap", "--force"])?;
        cluster.restart(&task.node)?;
        status_says(cluster, &["leader", &format!("{}: the node belongs to cluster", task.node)])?;
        wait::settled("the restarted agent to contact the new cluster", SOON, || {
            ensure!(cluster.log(&task.node)?.contains("and the scheduler to cluster"), "cluster mismatch not logged");
            Ok(())
        })?;

        restore(cluster, Some("newest"))?;
        cluster.up()?;
        cluster.ctl(&["scale", "workload", "redis", "--replicas", "2", "--wait", "--timeout", "60s"])?;
        ensure!(cluster.processes_of("redis-0")? == processes, "the task's processes changed");
        client.goes_on(SOON)?;
        let tally = client.stop();
        ensure!(tally.errors.is_empty(), "client errors: {:?}", tally.errors);
        Ok(())
    })
}

#[test]
fn an_old_copy_of_the_schedulers_holds_the_cluster_until_an_operator_decides() -> Result<()> {
    with("schedulers-restored", QUORUM, |cluster| {
        cluster.import("redis")?;
        cluster.import("busybox")?;
        cluster.apply(&redis(1, "20s"))?;
        let source = cluster.running("redis-0")?.node;
        let target = cluster.node_names().into_iter().find(|node| *node != source).context("nodes")?;
        back_up(cluster, "old")?;
        cluster.moved("redis-0", &target)?;
        let volume = "        volumes: [{ name: data, mountPath: /data }]\n        resources:";
        cluster.apply(&shell("newer", 1, WAIT).replace("        resources:", volume))?;
        cluster.running("newer-0")?;
        let client = cluster.count("redis-0", &source)?;
        let processes =
            || Ok::<_, anyhow::Error>([cluster.processes_of("redis-0")?, cluster.processes_of("newer-0")?]);
        let before = processes()?;
        back_up(cluster, "newest")?;

        restore(cluster, Some("old"))?;
        let restored = Instant::now();
        status_says(cluster, &["ON HOLD", &format!("{target} has seen entry")])?;
        let refusal = cluster.ctl_refused(&["scale", "workload", "redis", "--replicas", "2"], b"")?;
        ensure!(refusal.contains("on hold"), "{refusal}");
        // Stay on hold for longer than a lease lasts.
        while restored.elapsed() < Duration::from_secs(12) {
            client.goes_on(Duration::from_secs(2)).context("client stalled while the cluster was on hold")?;
            ensure!(processes()? == before, "the tasks' processes changed");
        }
        restore(cluster, Some("newest"))?;
        cluster.up()?;
        cluster.audit()?;
        let tally = client.stop();
        ensure!(tally.errors.is_empty() && processes()? == before, "processes changed, or client errors: {:?}", tally.errors);

        restore(cluster, Some("old"))?;
        status_says(cluster, &["ON HOLD"])?;
        ensure!(cluster.ctl_refused(&["cluster", "resume"], b"")?.contains("--force"), "the error doesn't suggest --force");
        cluster.ctl(&["cluster", "resume", "--force"])?;
        wait::settled("the nodes to converge on the restored Raft log", SOON, || {
            ensure!(
                cluster.runs_on("redis-0")? == [source.clone()] && cluster.runs_on("newer-0")?.is_empty()
            );
            Ok(())
        })?;
        let volumes: Vec<String> = cluster.volumes()?.into_iter().map(|volume| volume.name).collect();
        ensure!(volumes == ["newer-0/data.1"], "{volumes:?}");
        Ok(())
    })
}
