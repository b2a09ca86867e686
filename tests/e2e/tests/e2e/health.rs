//! HTTP, TCP and exec health checks against real applications: readiness, restarts, and probes during
//! migration.

use crate::THREE;
use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::{COUNT, shell};
use dray_e2e::wait;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);

/// Returns the manifest of a shell workload with `probes`, a YAML fragment, added to its container.
fn probed(name: &str, script: &str, probes: &str) -> String {
    shell(name, 1, script).replace("        resources:", &format!("        {probes}\n        resources:"))
}

/// Waits until the task is running and its readiness equals `ready`.
fn becomes(cluster: &Cluster, task: &str, ready: bool) -> Result<()> {
    wait::settled(&format!("{task} to have ready={ready}"), SOON, || {
        let task = cluster.task(task)?;
        ensure!(task.ready == ready && task.phase == "running", "{task:?}");
        Ok(())
    })
}

#[test]
fn a_task_is_ready_when_its_probe_succeeds_and_is_started_anew_when_it_fails() -> Result<()> {
    with("health", THREE, |cluster| {
        cluster.import("busybox")?;
        let script = "mkdir /www; httpd -p 8080 -h /www; while sleep 1; do :; done";
        let probe = "healthcheck: { http: { port: 8080, path: /healthz }, interval: 1s, timeout: 1s, startPeriod: 1day }";
        cluster.apply(&probed("web", script, probe))?;
        wait::settled("the readiness failure to be reported", SOON, || {
            let task = cluster.task("web-0")?;
            ensure!(!task.ready && task.message == "readiness: HTTP 404 from :8080/healthz", "{task:?}");
            Ok(())
        })?;
        let waited =
            cluster.ctl_refused(&["scale", "web", "--replicas", "1", "--wait", "--timeout", "1s"], b"")?;
        ensure!(waited.contains("0 of 1 ready"), "{waited}");
        cluster.ctl(&["exec", "web-0", "--", "touch", "/www/healthz"])?;
        cluster.ctl(&["scale", "web", "--replicas", "1", "--wait", "--timeout", "60s"])?;
        ensure!(cluster.ctl(&["get", "workloads"])?.contains("1/1"), "`get workloads` doesn't show 1/1 ready");
        cluster.ctl(&["exec", "web-0", "--", "rm", "/www/healthz"])?;
        wait::settled("the task to restart", SOON, || {
            let task = cluster.task("web-0")?;
            ensure!(task.restarts == 1 && task.phase == "running" && !task.ready, "{task:?}");
            Ok(())
        })?;
        let events = cluster.events()?;
        let told = |reason: &str, message: &str| {
            events.iter().any(|event| event.reason == reason && event.message.contains(message))
        };
        ensure!(told("Ready", "on node-"), "{events:?}");
        ensure!(told("BackOff", "HTTP 404 from :8080/healthz, 3 times in a row"), "{events:?}");
        second_probe(cluster)?;
        cluster.ctl(&["delete", "workload", "web", "db", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// Checks that with a separate `livenessProbe`, a failing readiness probe doesn't restart the container.
fn second_probe(cluster: &Cluster) -> Result<()> {
    let probes =
        "healthcheck: { exec: { command: [test, -e, /tmp/ready] }, interval: 500ms, timeout: 500ms, startPeriod: 0s }
        livenessProbe: { tcp: { port: 5432 }, startPeriod: 1day }";
    let script = "touch /tmp/ready; while true; do nc -l -p 5432 >/dev/null; done";
    cluster.apply(&probed("db", script, probes))?;
    becomes(cluster, "db-0", true)?;
    cluster.ctl(&["exec", "db-0", "--", "rm", "/tmp/ready"])?;
    becomes(cluster, "db-0", false)?;
    let message = cluster.task("db-0")?.message;
    ensure!(message == "readiness: `test` exited with code 1", "{message:?}");
    cluster.ctl(&["exec", "db-0", "--", "touch", "/tmp/ready"])?;
    becomes(cluster, "db-0", true)?;
    ensure!(cluster.task("db-0")?.restarts == 0, "the task was restarted");
    Ok(())
}

/// CRIU can't dump a container while an exec probe runs in it. This test's probe runs much of the time.
#[test]
fn a_probe_that_always_asks_disturbs_no_move_and_its_task_stays_ready() -> Result<()> {
    with("probed-moves", THREE, |cluster| {
        cluster.import("busybox")?;
        let probe = "healthcheck: { exec: { command: [sleep, \"0.3\"] }, interval: 1s, timeout: 1s, failureThreshold: 30 }";
        cluster.apply(&probed("counter", COUNT, probe))?;
        becomes(cluster, "counter-0", true)?;
        for _ in 0..4 {
            let here = cluster.task("counter-0")?.node;
            let others = cluster.node_names().into_iter().find(|node| *node != here);
            cluster.moved("counter-0", &others.unwrap_or_default())?;
            let task = cluster.task("counter-0")?;
            ensure!(task.ready && task.restarts == 0, "{task:?}");
        }
        let events = cluster.events()?;
        let unready = events.iter().find(|event| event.reason == "NotReady");
        ensure!(unready.is_none(), "{unready:?}");
        cluster.ctl(&["delete", "workload", "counter", "--wait", "--timeout", "30s"]).map(drop)
    })
}
