//! Operator commands report accurate status and return only when their work is done, and events
//! record who did what.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::manifest::{COUNTER_SCRIPT, shell};
use dray_e2e::wait;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn commands_report_accurate_status_and_audit_events() -> Result<()> {
    with_cluster("operating", ClusterSize { schedulers: 3, nodes: 2 }, |cluster| {
        cluster.import("busybox")?;
        ctl(cluster, "cordon node-2")?;
        cluster.apply(&shell("web", 1, COUNTER_SCRIPT))?;
        cluster.wait_running("web-0")?;
        ctl(cluster, "uncordon node-2")?;
        check_crash_loop_and_delete(cluster)?;
        check_commands_wait_for_thaw(cluster)?;
        check_failure_names_node(cluster)?;
        check_watch_prints_only_json(cluster)?;
        check_silent_node_is_shown(cluster)?;
        check_status_and_events_without_quorum(cluster)
    })
}

fn check_crash_loop_and_delete(cluster: &Cluster) -> Result<()> {
    let stderr = cluster.ctl_refused(
        &split_args("apply -f - --wait"),
        shell("t", 1, "sleep 1; exit 1").as_bytes(),
    )?;
    ensure!(stderr.contains("keeps exiting after it starts"), "{stderr}");
    wait_for_output(cluster, "get tasks", "exited with code 1; retrying in")?;

    let events = ctl(cluster, "get events --for workload/t --since 1h")?;
    ensure!(
        events.matches("BackOff").count() == 2 && events.contains(" (x") && !events.contains("web"),
        "{events}"
    );

    let stderr = String::from_utf8(cluster.ctl_output(&split_args("delete t web"), b"")?.stderr)?;
    ensure!(stderr.contains("both a workload and an object kind"), "{stderr}");
    ctl(cluster, "delete t")?;
    ensure!(
        ctl(cluster, "get workloads -o name")?.trim() == "workload/web",
        "workload t still exists"
    );

    Ok(())
}

fn check_commands_wait_for_thaw(cluster: &Cluster) -> Result<()> {
    let _failing = cluster.failpoint("node-2", FaultPoint::TargetRestored, FaultAction::Fail)?;
    for (line, expected) in [
        ("migrate web-0 --wait", "is still running on node-1"),
        ("checkpoint create web-0 --name early --leave-running", "early"),
    ] {
        let thawing = cluster.failpoint("node-1", FaultPoint::SourceThawing, FaultAction::Pause)?;
        let mut command = spawn(cluster, line)?;
        thawing.wait_reached()?;
        wait_for_output(cluster, "get tasks", "Frozen")?;
        ensure!(command.try_wait()?.is_none(), "`{line}` returned while the task was still frozen");
        drop(thawing);

        let stdout = String::from_utf8(command.wait_with_output()?.stdout)?;
        let tasks = ctl(cluster, "get tasks")?;
        ensure!(stdout.contains(expected) && tasks.contains("Running"), "{stdout}{tasks}");
    }

    ctl(cluster, "delete checkpoint early").map(drop)
}

fn check_failure_names_node(cluster: &Cluster) -> Result<()> {
    for (node, point) in
        [("node-1", FaultPoint::SourceDumping), ("node-2", FaultPoint::TargetSealed)]
    {
        let _failing = cluster.failpoint(node, point, FaultAction::Fail)?;
        let stderr = cluster.ctl_refused(&split_args("migrate web-0 --wait"), b"")?;
        ensure!(stderr.contains(&format!("was aborted: {node}: ")), "{stderr}");
    }
    Ok(())
}

fn check_watch_prints_only_json(cluster: &Cluster) -> Result<()> {
    let mut watch = spawn(cluster, "get nodes -w -o json --timeout 30s")?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
    lines.nth(1);

    let changed = ctl(cluster, "label node node-2 disk=ssd").map(|_| lines.next());
    watch.kill()?;
    watch.wait()?;
    serde_json::from_str::<serde_json::Value>(&changed?.context("the watch exited early")??)?;
    ensure!(
        cluster.ctl(&["get", "nodes", "-o", "name", "-l", "disk in (ssd,nvme)"])?.trim()
            == "node/node-2"
    );
    ensure!(ctl(cluster, "get tasks --node node-2 -o name")?.is_empty());

    wait_for_output(cluster, "top nodes", "8Mi/")
}

fn check_silent_node_is_shown(cluster: &Cluster) -> Result<()> {
    ctl(cluster, "local disconnect node-1")?;
    wait_for_output(cluster, "get tasks", "node-1 is silent")?;
    let tasks = ctl(cluster, "get tasks --node node-1")?;
    ctl(cluster, "local reconnect node-1")?;
    ensure!(!tasks.contains("Running"), "{tasks}");
    wait_for_output(cluster, "cluster status", "nodes 2 of 2 ready, tasks 1 of 1 running")
}

fn check_status_and_events_without_quorum(cluster: &Cluster) -> Result<()> {
    wait_for_output(cluster, "exec web-0 -- echo password", "password")?;
    ctl(cluster, "cp web-0:/etc/passwd -")?;
    ctl(cluster, "drain node-1")?;
    wait_for_output(cluster, "get events node/node-1", "Drained")?;
    cluster.kill("scheduler-1")?;
    cluster.kill("scheduler-2")?;

    for (line, expected) in [
        ("cluster status", &["1 of 3 schedulers reachable", "are frozen", "nodes 2 of 2"][..]),
        (
            "get events --by root",
            &["Exec", "CopyOut", "Draining", "Labeled", "Deleting", "Imported"],
        ),
    ] {
        let output = cluster.ctl_output(&split_args(line), b"")?;
        let stdout = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.code() == Some(1) && expected.iter().all(|word| stdout.contains(word)),
            "{line}: {stdout}"
        );
        ensure!(!stdout.contains("password"), "{stdout}");
    }

    cluster.up()
}

fn split_args(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn ctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ctl(&split_args(line))
}

fn spawn(cluster: &Cluster, line: &str) -> Result<Child> {
    Ok(cluster.command(&split_args(line))?.stdout(Stdio::piped()).spawn()?)
}

/// Repeats the command `line` until its output contains `text`.
fn wait_for_output(cluster: &Cluster, line: &str, text: &str) -> Result<()> {
    wait::until_ok(text, WAIT_TIMEOUT, || {
        let output = ctl(cluster, line)?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}
