//! Jobs (node loss, migration), cron jobs, `clusterctl run`, and daemon workloads.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster, with_machines};
use dray_e2e::manifest::shell;
use dray_e2e::wait;

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time until a dead node is marked lost and its tasks run on another node.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the manifest of a job that runs `script` in `completions` parallel tasks.
fn job(name: &str, completions: u32, script: &str) -> String {
    let work =
        format!("type: job\n  job: {{ completions: {completions}, parallelism: {completions} }}");
    shell(name, 1, script).replace("type: service", &work)
}

/// Returns the phase, epoch and restart count of each task.
fn progress(cluster: &Cluster) -> Result<Vec<(String, u64, u32)>> {
    Ok(cluster.tasks()?.into_iter().map(|task| (task.phase, task.epoch, task.restarts)).collect())
}

/// Deletes a workload, because the audit after each test requires all remaining tasks to be
/// running.
fn delete(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.ctl(&["delete", "workload", name, "--volumes", "--wait", "--timeout", "30s"]).map(drop)
}

/// The first task exits immediately. The second is still running when its node is powered off.
#[test]
fn node_loss_does_not_rerun_succeeded_tasks() -> Result<()> {
    with_cluster("job-node-loss", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let script = "echo begun; if [ $(hostname) = sums-1 ]; then sleep 25; fi";
        cluster.apply(&job("sums", 2, script))?;
        wait::until_ok("the first task to exit", WAIT_TIMEOUT, || {
            let tasks = progress(cluster)?;
            ensure!(tasks[0].0 == "exited" && tasks[1].0 == "running", "{tasks:?}");
            Ok(())
        })?;

        let done = cluster.task("sums-0")?.node;
        let open = cluster.task("sums-1")?.node;
        ensure!(done != open, "both tasks are on {done}");
        cluster.power_off(&done)?;
        cluster.power_off(&open)?;
        cluster.ctl(&["local", "start", &done])?;

        wait::until_ok("the job to succeed", FAILOVER_TIMEOUT + WAIT_TIMEOUT, || {
            let jobs = cluster.ctl(&["get", "workload", "sums", "--no-headers"])?;
            ensure!(jobs.contains("Succeeded") && jobs.contains("2/2"), "{jobs}");
            Ok(())
        })?;

        let tasks = progress(cluster)?;
        ensure!(tasks[0] == ("exited".into(), 1, 0), "the first task was run again: {tasks:?}");
        ensure!(
            tasks[1] == ("exited".into(), 2, 1),
            "the second task should have restarted once: {tasks:?}"
        );

        let events = cluster.ctl(&["describe", "task", "sums-1"])?;
        ensure!(events.contains("Rescheduled") && events.contains("is lost"), "{events}");
        cluster.up()?;

        delete(cluster, "sums")
    })
}

/// The shell keeps its count only in memory, so a restart would show in the log.
#[test]
fn migrated_job_keeps_its_progress() -> Result<()> {
    with_cluster("job-moves", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let count = "n=0; while [ $n -lt 60 ]; do n=$((n+1)); echo $n; sleep 0.1; done";
        cluster.apply(&job("count", 1, count))?;

        let home = cluster.wait_running("count-0")?.node;
        let target = cluster.other_node(&home)?;
        cluster.migrate_and_wait("count-0", &target)?;
        cluster.ctl(&["rollout", "status", "count", "--timeout", "30s"])?;

        let printed = cluster.ctl(&["logs", "count-0"])?;
        let expected: String = (1..=60).map(|n| format!("{n}\n")).collect();
        ensure!(printed == expected, "{printed}");

        let task = cluster.task("count-0")?;
        ensure!((task.node.as_str(), task.restarts) == (target.as_str(), 0), "{task:?}");
        delete(cluster, "count")
    })
}

/// The first run writes a file without syncing it, and the second prints it.
#[test]
#[ignore = "reboots a machine"]
fn campaign_completed_job_keeps_its_output_after_a_power_loss() -> Result<()> {
    with_machines("job-output", |cluster| {
        cluster.import("busybox")?;
        let volumes = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        image:";
        let script = "cat /data/output; echo survived > /data/output";
        cluster.apply(&job("report", 1, script).replace("image:", volumes))?;
        cluster.wait_for_output(&["get", "workload", "report"], "Succeeded")?;

        let node = cluster.task("report-0")?.node;
        cluster.cut_power(&node)?;
        cluster.restore_power(&node)?;

        wait::until_ok("a second run to start", FAILOVER_TIMEOUT, || {
            cluster.ctl(&["restart", "report"]).map(drop)
        })?;
        cluster.wait_for_output(&["logs", "report-0"], "survived")?;

        delete(cluster, "report")
    })
}

/// Each run appends a line to the same volume. The third run fails and prints a reason.
#[test]
fn cron_runs_share_a_volume() -> Result<()> {
    with_cluster("schedule", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let volumes = "volumes: [{ name: data, mountPath: /data, size: 32Mi }]\n        image:";
        let script =
            "echo run >> /data/runs; [ $(wc -l < /data/runs) -lt 3 ] || { echo enough; exit 7; }";
        let manifest = job("tick", 1, script)
            .replace("type: job", "type: cron\n  cron: { schedule: \"* * * * * *\" }")
            .replace("image:", volumes)
            .replace("backoffMax: 2s", "backoffMax: 2s, mode: never");
        cluster.apply(&manifest)?;

        wait::until_ok("the third run to fail", WAIT_TIMEOUT, || {
            let runs = cluster.ctl(&["rollout", "history", "tick"])?;
            ensure!(runs.matches("succeeded").count() == 2 && runs.contains("| enough"), "{runs}");
            Ok(())
        })?;

        delete(cluster, "tick")
    })
}

#[test]
fn run_attaches_and_returns_exit_code() -> Result<()> {
    with_cluster("run", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let run = |arguments: &[&str], input: &[u8]| -> Result<(Option<i32>, String, String)> {
            let done = cluster.ctl_output(&[&["run"], arguments].concat(), input)?;
            let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
            Ok((done.status.code(), text(done.stdout), text(done.stderr)))
        };
        let (code, printed, stderr) =
            run(&["--rm", "-e", "A=b", "busybox:1", "sh", "-c", "echo $A; exit 3"], b"")?;
        ensure!((code, printed.as_str()) == (Some(3), "b\n"), "{code:?} {printed} {stderr}");

        let (code, printed, stderr) = run(&["-i", "busybox:1", "sh"], b"echo $((6*7))\n")?;
        ensure!((code, printed.as_str()) == (Some(0), "42\n"), "{code:?} {printed} {stderr}");
        let (code, _, stderr) = run(&["--rm", "busybox:1", "nothing"], b"")?;
        ensure!(
            code == Some(125) && stderr.contains("command not found in image: nothing"),
            "{code:?} {stderr}"
        );

        wait::until_ok("all tasks to be removed", WAIT_TIMEOUT, || {
            let left = cluster.tasks()?;
            ensure!(left.is_empty(), "{left:?}");
            Ok(())
        })
    })
}

/// A daemon's tasks stay on their nodes even when the nodes are drained.
#[test]
fn daemon_runs_on_every_node() -> Result<()> {
    with_cluster("daemon", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let script = "trap 'exit 0' TERM; while sleep 0.2; do :; done";
        let manifest = shell("watch", 1, script).replace("type: service", "type: daemon");
        cluster.ctl_with_stdin(
            &["apply", "-f", "-", "--wait", "--timeout", "30s"],
            manifest.as_bytes(),
        )?;

        let mut nodes: Vec<String> = cluster.tasks()?.into_iter().map(|task| task.node).collect();
        nodes.sort();
        ensure!(nodes == cluster.node_names(), "{nodes:?}");

        let drained = cluster.ctl(&["drain", "node-1", "--timeout", "10s"])?;
        ensure!(
            drained.contains("no tasks to migrate") && drained.contains("drained"),
            "{drained}"
        );
        ensure!(cluster.tasks()?.len() == 3, "the drain stopped the daemon's task");

        Ok(())
    })
}
