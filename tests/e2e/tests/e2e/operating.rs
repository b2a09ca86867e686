//! Operator commands report accurate status and return only when their work is done, and events record who
//! did what.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::faults::{Action, Point};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::{COUNT, shell};
use dray_e2e::wait;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

#[test]
fn commands_tell_the_truth_and_events_tell_who_did_it() -> Result<()> {
    with("operating", Size { schedulers: 3, nodes: 2 }, |cluster| {
        cluster.import("busybox")?;
        ctl(cluster, "cordon node-2")?;
        cluster.apply(&shell("web", 1, COUNT))?;
        cluster.running("web-0")?;
        ctl(cluster, "uncordon node-2")?;
        what_dies_is_no_success_and_what_is_deleted_is_gone(cluster)?;
        a_task_is_frozen_until_it_is_thawed(cluster)?;
        a_failure_names_its_node(cluster)?;
        a_watch_prints_only_json(cluster)?;
        a_silent_node_is_shown(cluster)?;
        the_day_is_known_without_a_majority(cluster)
    })
}

fn what_dies_is_no_success_and_what_is_deleted_is_gone(cluster: &Cluster) -> Result<()> {
    let said =
        cluster.ctl_refused(&words("apply -f - --wait"), shell("t", 1, "sleep 1; exit 1").as_bytes())?;
    ensure!(said.contains("ends whenever it is started"), "{said}");
    comes(cluster, "get tasks", "exited with code 1; next try in")?;
    let events = ctl(cluster, "get events --for workload/t --since 1h")?;
    ensure!(
        events.matches("BackOff").count() == 2 && events.contains(" (x") && !events.contains("web"),
        "{events}"
    );
    let said = String::from_utf8(cluster.ctl_output(&words("delete t web"), b"")?.stderr)?;
    ensure!(said.contains("both a workload and a kind"), "{said}");
    ctl(cluster, "delete t")?;
    ensure!(ctl(cluster, "get workloads -o name")?.trim() == "workload/web", "workload t still exists");
    Ok(())
}

fn a_task_is_frozen_until_it_is_thawed(cluster: &Cluster) -> Result<()> {
    let _failing = cluster.failpoint("node-2", Point::TargetRestored, Action::Fail)?;
    for (line, says) in [
        ("migrate web-0 --wait", "runs on node-1 as before"),
        ("checkpoint create web-0 --name early --leave-running", "early"),
    ] {
        let thawing = cluster.failpoint("node-1", Point::SourceThawing, Action::Pause)?;
        let mut command = spawn(cluster, line)?;
        thawing.reached()?;
        comes(cluster, "get tasks", "Frozen")?;
        ensure!(command.try_wait()?.is_none(), "`{line}` returned while the task was still frozen");
        drop(thawing);
        let said = String::from_utf8(command.wait_with_output()?.stdout)?;
        let tasks = ctl(cluster, "get tasks")?;
        ensure!(said.contains(says) && tasks.contains("Running"), "{said}{tasks}");
    }
    ctl(cluster, "delete checkpoint early").map(drop)
}

fn a_failure_names_its_node(cluster: &Cluster) -> Result<()> {
    for (node, point) in [("node-1", Point::SourceDumping), ("node-2", Point::TargetSealed)] {
        let _failing = cluster.failpoint(node, point, Action::Fail)?;
        let said = cluster.ctl_refused(&words("migrate web-0 --wait"), b"")?;
        ensure!(said.contains(&format!("was aborted: {node}: ")), "{said}");
    }
    Ok(())
}

fn a_watch_prints_only_json(cluster: &Cluster) -> Result<()> {
    let mut watch = spawn(cluster, "get nodes -w -o json --timeout 30s")?;
    let mut lines = BufReader::new(watch.stdout.take().context("no output")?).lines();
    lines.nth(1);
    let changed = ctl(cluster, "label node node-2 disk=ssd").map(|_| lines.next());
    watch.kill()?;
    watch.wait()?;
    serde_json::from_str::<serde_json::Value>(&changed?.context("the watch exited early")??)?;
    ensure!(
        cluster.ctl(&["get", "nodes", "-o", "name", "-l", "disk in (ssd,nvme)"])?.trim() == "node/node-2"
    );
    ensure!(ctl(cluster, "get tasks --node node-2 -o name")?.is_empty());
    comes(cluster, "top nodes", "8Mi/")
}

fn a_silent_node_is_shown(cluster: &Cluster) -> Result<()> {
    ctl(cluster, "local cut node-1")?;
    comes(cluster, "get tasks", "node-1 is silent")?;
    let tasks = ctl(cluster, "get tasks --node node-1")?;
    ctl(cluster, "local join node-1")?;
    ensure!(!tasks.contains("Running"), "{tasks}");
    comes(cluster, "cluster status", "nodes 2 of 2 ready, tasks 1 of 1 running")
}

fn the_day_is_known_without_a_majority(cluster: &Cluster) -> Result<()> {
    comes(cluster, "exec web-0 -- echo password", "password")?;
    ctl(cluster, "cp web-0:/etc/passwd -")?;
    ctl(cluster, "drain node-1")?;
    comes(cluster, "get events node/node-1", "Drained")?;
    cluster.kill("scheduler-1")?;
    cluster.kill("scheduler-2")?;
    for (line, says) in [
        ("cluster status", &["1 of 3 can be reached", "are frozen", "nodes 2 of 2"][..]),
        ("get events --by root", &["Exec", "CopyOut", "Draining", "Labelled", "Deleting", "Imported"]),
    ] {
        let output = cluster.ctl_output(&words(line), b"")?;
        let said = String::from_utf8(output.stdout)?;
        ensure!(
            output.status.code() == Some(1) && says.iter().all(|word| said.contains(word)),
            "{line}: {said}"
        );
        ensure!(!said.contains("password"), "{said}");
    }
    cluster.up()
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn ctl(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.ctl(&words(line))
}

fn spawn(cluster: &Cluster, line: &str) -> Result<Child> {
    Ok(cluster.command(&words(line))?.stdout(Stdio::piped()).spawn()?)
}

/// Repeats the command `line` until its output contains `text`.
fn comes(cluster: &Cluster, line: &str, text: &str) -> Result<()> {
    wait::settled(text, SOON, || {
        let said = ctl(cluster, line)?;
        ensure!(said.contains(text), "{said}");
        Ok(())
    })
}
