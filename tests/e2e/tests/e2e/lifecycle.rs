//! The basic workload lifecycle (apply, exec, logs, scale, update, delete), and restarts of
//! containers that exit.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::{COUNTER_SCRIPT, shell, without_min_ready};
use dray_e2e::wait;

use crate::{THREE_NODES, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
fn workload_from_apply_to_delete() -> Result<()> {
    with_cluster("lifecycle", THREE_NODES, |cluster| {
        cluster.import("busybox")?;
        let manifest = without_min_ready(&shell("counter", 1, COUNTER_SCRIPT));
        cluster.apply(&manifest)?;
        cluster.wait_running("counter-0")?;

        let again =
            cluster.ctl_with_stdin(&["apply", "--no-wait", "-f", "-"], manifest.as_bytes())?;
        ensure!(again.contains("unchanged"), "the second apply should change nothing: {again:?}");
        check_exec(cluster)?;
        check_scale(cluster)?;
        check_new_revision(cluster)?;
        cluster.ctl(&["delete", "workload", "counter", "--wait", "--timeout", "30s"])?;
        ensure!(cluster.tasks()?.is_empty(), "tasks remain after the workload was deleted");

        Ok(())
    })
}

fn check_exec(cluster: &Cluster) -> Result<()> {
    let run = |command: &[&str], input: &[u8]| {
        let arguments = [&["exec", "-i", "counter-0", "--"], command].concat();
        cluster.ctl_output(&arguments, input)
    };
    let output = run(&["sh", "-c", "echo out; echo err >&2; exit 7"], b"")?;
    let seen = (output.stdout.as_slice(), output.stderr.as_slice(), output.status.code());
    ensure!(seen == (b"out\n", b"err\n", Some(7)), "{output:?}");

    let output = run(&["wc", "-c"], &vec![b'x'; 300_000])?;
    ensure!(String::from_utf8_lossy(&output.stdout).trim() == "300000", "{output:?}");

    // The command runs in the container's namespaces and root file system.
    let output = run(&["sh", "-c", "hostname; id -u; ls /proc | grep -c '^[0-9]'"], b"")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    ensure!(lines.first() == Some(&"counter-0"), "{text:?}");

    let processes: u32 =
        lines.last().and_then(|n| n.parse().ok()).context("no process count in the output")?;
    ensure!(processes < 10, "the command sees {processes} processes, more than the container has");

    Ok(())
}

fn check_scale(cluster: &Cluster) -> Result<()> {
    cluster.ctl(&[
        "scale",
        "workload",
        "counter",
        "--replicas",
        "5",
        "--wait",
        "--timeout",
        "30s",
    ])?;

    cluster.audit().context("five replicas")?;
    let nodes: std::collections::BTreeSet<_> =
        cluster.tasks()?.into_iter().map(|task| task.node).collect();
    ensure!(nodes.len() == 3, "five replicas on {nodes:?}");

    cluster.ctl(&[
        "scale",
        "workload",
        "counter",
        "--replicas",
        "2",
        "--wait",
        "--timeout",
        "30s",
    ])?;

    cluster.audit().context("two replicas")?;
    ensure!(cluster.tasks()?.len() == 2, "{:?}", cluster.tasks()?);
    Ok(())
}

fn check_new_revision(cluster: &Cluster) -> Result<()> {
    let script = COUNTER_SCRIPT.replace("echo count", "echo again");
    cluster.ctl_with_stdin(
        &["apply", "-f", "-", "--wait", "--timeout", "30s"],
        without_min_ready(&shell("counter", 2, &script)).as_bytes(),
    )?;

    wait::until_ok("log lines from the new revision", WAIT_TIMEOUT, || {
        for task in cluster.tasks()? {
            let log = cluster.ctl(&["logs", &task.name, "--tail", "1"])?;
            ensure!(log.starts_with("again "), "{}: {log:?}", task.name);
        }
        Ok(())
    })
}

#[test]
fn exited_containers_restart_with_backoff() -> Result<()> {
    with_cluster("restarts", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&shell("fails", 1, "echo here; exit 3"))?;
        wait::until_ok("three restarts", WAIT_TIMEOUT, || {
            let task = cluster.task("fails-0")?;
            ensure!(task.restarts >= 3, "{task:?}");
            let code = task.last_exit.as_ref().map(|exit| exit.code);
            ensure!(code == Some(3), "{task:?}");
            Ok(())
        })?;

        wait::until_ok("the backOff phase to be reported", WAIT_TIMEOUT, || {
            let task = cluster.task("fails-0")?;
            ensure!(task.phase == "backOff", "{task:?}");
            Ok(())
        })?;

        let log = cluster.ctl(&["logs", "fails-0"])?;
        ensure!(log.contains("here"), "unexpected log: {log:?}");
        check_oom_kill(cluster)?;

        cluster.ctl(&["delete", "workload", "fails", "hog", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// A container can exit before its agent has reported it as running.
#[test]
fn short_lived_containers_restart_and_can_be_deleted() -> Result<()> {
    with_cluster("brief", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let brief = shell("brief", 6, "exit 1");
        cluster.apply(
            &brief.replace("backoff: 200ms, backoffMax: 2s", "backoff: 10ms, backoffMax: 10ms"),
        )?;

        wait::until_ok("every task to restart ten times", WAIT_TIMEOUT, || {
            for task in cluster.tasks()? {
                ensure!(task.restarts >= 10, "{task:?}");
            }
            Ok(())
        })?;

        cluster.ctl(&["delete", "workload", "brief", "--wait", "--timeout", "15s"]).map(drop)
    })
}

/// Checks that a container over its memory limit is killed and reported as OOM-killed.
fn check_oom_kill(cluster: &Cluster) -> Result<()> {
    cluster.apply(&shell("hog", 1, "head -c 200m /dev/zero | tail; echo survived"))?;
    wait::until_ok("the hog to be killed", WAIT_TIMEOUT, || {
        let task = cluster.task("hog-0")?;
        ensure!(task.last_exit.as_ref().is_some_and(|exit| exit.oom_killed), "{task:?}");
        Ok(())
    })
}
