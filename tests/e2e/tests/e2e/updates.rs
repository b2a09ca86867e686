//! Rolling updates: automatic rollback of failing releases, `rollout undo`, update order, and
//! in-place updates.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::manifest::shell;
use dray_e2e::wait;

use crate::TWO_NODES;

const HEALTHY_SCRIPT: &str = "trap 'exit 0' TERM; while sleep 0.2; do :; done";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns a manifest with three replicas that run `script`. Each must be ready for `min_ready`
/// before the next is replaced.
fn release(script: &str, min_ready: &str) -> String {
    format!("{}  update: {{ minReady: {min_ready} }}\n", shell("web", 3, script))
}

/// Applies a manifest and waits for the rollout to succeed.
fn apply_and_wait(cluster: &Cluster, manifest: &str) -> Result<String> {
    cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait", "--timeout", "90s"], manifest.as_bytes())
}

/// Applies a manifest whose rollout must fail, and returns the error message.
fn apply_failing(cluster: &Cluster, manifest: &str) -> Result<String> {
    cluster.ctl_refused(&["apply", "-f", "-", "--wait", "--timeout", "90s"], manifest.as_bytes())
}

/// Returns the tasks' epochs. A task's epoch increases with each new instance.
fn epochs(cluster: &Cluster) -> Result<Vec<u64>> {
    Ok(cluster.tasks()?.into_iter().map(|task| task.epoch).collect())
}

/// Checks that only the last task was updated, and that it was then rolled back to the previous
/// release.
fn check_last_task_rolled_back(cluster: &Cluster, before: &[u64]) -> Result<()> {
    let output = cluster.ctl_output(&["rollout", "status", "web"], b"")?;
    let status = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(3) && status.contains("revision 2 failed"), "{status}");
    wait::until_ok("the previous release to be restored", WAIT_TIMEOUT, || {
        let after = epochs(cluster)?;
        ensure!(
            after[..2] == before[..2],
            "the first two tasks were replaced: epochs went from {before:?} to {after:?}"
        );
        ensure!(
            after[2] == before[2] + 2,
            "the last task should be replaced twice: epochs went from {before:?} to {after:?}"
        );
        ensure!(cluster.tasks()?.iter().all(|task| task.ready), "not all tasks are ready");
        Ok(())
    })
}

#[test]
fn crashing_release_rolls_back_after_one_task() -> Result<()> {
    with_cluster("bad-release", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        apply_and_wait(cluster, &release(HEALTHY_SCRIPT, "10s"))?;
        let before = epochs(cluster)?;
        let stderr = apply_failing(cluster, &release("echo no such database; exit 3", "10s"))?;
        ensure!(stderr.contains("revision 2 failed; replaced by revision 3"), "{stderr}");
        ensure!(stderr.contains("task/web-2") && stderr.contains("| no such database"), "{stderr}");
        check_last_task_rolled_back(cluster, &before)?;

        let history = cluster.ctl(&["rollout", "history", "web"])?;
        ensure!(
            history.contains("rollback to 1") && history.contains("no such database"),
            "{history}"
        );

        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// `web` exits without its session key. `nightly` gets the same variables.
const PROJECT: &str = r#"
name: shop
services:
  web:
    image: busybox:1
    command: [sh, -c, 'test -n "$$SESSION_KEY" && exec sleep 9999']
    env_file: app.env
    stop_grace_period: 0s
    deploy: { update_config: { monitor: 1s } }
  nightly:
    image: busybox:1
    command: ["true"]
    env_file: app.env
    x-dray: { type: cron, cron: { schedule: "30 3 29 2 *" } }
"#;

/// The exit of the main container stops the other one.
const STOPPED_SIDECAR: &str = r#"
apiVersion: dray/v1
kind: Workload
metadata: { name: setup }
spec:
  template:
    terminationGracePeriod: 0s
    restart: { mode: onFailure }
    containers:
      - { name: keys, image: "busybox:1", command: ["true"] }
      - { name: server, image: "busybox:1", command: [sleep, "9999"], restartPolicy: always }
"#;

#[test]
fn apply_tells_what_a_failed_release_has_left() -> Result<()> {
    with_cluster("left-over", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let stderr = apply_failing(cluster, STOPPED_SIDECAR)?;
        ensure!(stderr.contains("container server was stopped"), "{stderr}");
        cluster.ctl(&["delete", "workload", "setup"])?;

        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("compose.yaml"), PROJECT)?;
        let apply = ["apply", "-f", &dir.path().to_string_lossy(), "--timeout", "90s"];
        std::fs::write(dir.path().join("app.env"), "SESSION_KEY=quill")?;
        cluster.ctl(&apply)?;

        std::fs::write(dir.path().join("app.env"), "SESION_KEY=quill")?;
        let stderr = cluster.ctl_refused(&apply, b"")?;
        ensure!(stderr.contains("which is serving: 1 of 1 ready"), "{stderr}");
        let kept = stderr.lines().find(|line| line.contains("not rolled back")).unwrap_or_default();
        ensure!(
            kept.contains("workload/nightly.shop") && !kept.contains("workload/web"),
            "{stderr}"
        );

        let listed = cluster.ctl(&["get", "workload", "web.shop"])?;
        ensure!(listed.contains("Ready,RolledBack"), "{listed}");
        let waited = cluster.ctl_output(&["wait", "workload/web.shop", "--for", "ready"], b"")?;
        ensure!(waited.status.code() == Some(3), "{waited:?}");

        cluster.ctl(&["image", "tag", "busybox:1", "busybox:2"])?;
        cluster.ctl(&["set", "image", "web.shop", "busybox:2", "--dry-run"]).map(drop)
    })
}

#[test]
fn late_failing_release_rolls_back() -> Result<()> {
    with_cluster("late-failure", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        apply_and_wait(cluster, &release(HEALTHY_SCRIPT, "5s"))?;
        let before = epochs(cluster)?;
        let stderr = apply_failing(
            cluster,
            &release("echo working; sleep 2; echo out of luck; exit 1", "5s"),
        )?;
        ensure!(
            stderr.contains("revision 2 failed") && stderr.contains("| out of luck"),
            "{stderr}"
        );
        check_last_task_rolled_back(cluster, &before)?;

        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

#[test]
fn undo_restores_previous_release_and_stale_apply_fails() -> Result<()> {
    with_cluster("undo", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        apply_and_wait(cluster, &release(&format!("echo first; {HEALTHY_SCRIPT}"), "0s"))?;
        let refused = cluster.ctl_refused(&["rollout", "undo", "web"], b"")?;
        ensure!(refused.contains("no earlier revision"), "{refused}");
        let copy = cluster.ctl(&["get", "workload", "web", "-o", "yaml"])?;
        apply_and_wait(cluster, &release(&format!("echo second; {HEALTHY_SCRIPT}"), "0s"))?;
        ensure!(
            cluster.ctl(&["logs", "web-0"])?.contains("second"),
            "the first release still runs"
        );

        let refused = cluster.ctl_refused(&["apply", "-f", "-"], copy.as_bytes())?;
        ensure!(refused.contains("has been modified since"), "{refused}");

        let undone = cluster.ctl(&["rollout", "undo", "web", "--wait", "--timeout", "60s"])?;
        ensure!(undone.contains("rolling back to revision 1 (new revision 3)"), "{undone}");
        for task in ["web-0", "web-1", "web-2"] {
            ensure!(
                cluster.ctl(&["logs", task])?.contains("first"),
                "{task} still runs the second release"
            );
        }
        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// With `order: startFirst`, the number of ready tasks never drops below the replica count, and
/// every task is replaced.
#[test]
fn start_first_update_keeps_all_replicas_ready() -> Result<()> {
    with_cluster("start-first", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let release = |word: &str| {
            let policy = "  update: { minReady: 500ms, order: startFirst }\n  disruptionBudget: { maxUnavailable: 0 }\n";
            format!("{}{policy}", shell("web", 2, &format!("echo {word}; {HEALTHY_SCRIPT}")))
        };
        apply_and_wait(cluster, &release("first"))?;
        cluster.apply(&release("second"))?;

        wait::until("the rolling update to finish", WAIT_TIMEOUT, || {
            let tasks = cluster.tasks()?;
            let ready = tasks.iter().filter(|task| task.ready).count();
            // Not `ensure!`: `until` would retry the error.
            assert!(ready >= 2, "only {ready} tasks are ready: {tasks:?}");
            Ok((tasks.len() == 2 && tasks.iter().all(|task| task.epoch > 1)).then_some(()))
        })?;

        ensure!(
            cluster.ctl(&["logs", "web-0"])?.contains("second"),
            "the first release still runs"
        );

        Ok(())
    })
}

#[test]
fn limits_and_grace_period_update_in_place() -> Result<()> {
    with_cluster("adjusted", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let manifest = shell("web", 1, HEALTHY_SCRIPT);
        apply_and_wait(cluster, &manifest)?;

        let before = cluster.task("web-0")?;
        let quota = cluster.cpu_quota("web-0")?;
        let changed = manifest
            .replace("limits: {", "limits: { cpu: 250m,")
            .replace("terminationGracePeriod: 1s", "terminationGracePeriod: 2s");
        apply_and_wait(cluster, &changed)?;

        wait::until_ok("the new CPU limit to be applied", WAIT_TIMEOUT, || {
            let now = cluster.cpu_quota("web-0")?;
            ensure!(
                now != quota && now.iter().any(|quota| quota.contains("25000")),
                "{quota:?} became {now:?}"
            );
            Ok(())
        })?;

        let after = cluster.task("web-0")?;
        ensure!(after.epoch == before.epoch, "{before:?} became {after:?}");
        Ok(())
    })
}

#[test]
fn oom_score_of_a_migrated_task_follows_its_request() -> Result<()> {
    with_cluster("oom-score", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let manifest = shell("web", 1, HEALTHY_SCRIPT);
        apply_and_wait(cluster, &manifest)?;
        let target = if cluster.task("web-0")?.node == "node-1" { "node-2" } else { "node-1" };
        cluster.migrate_and_wait("web-0", target)?;

        apply_and_wait(cluster, &manifest.replace("memory: 8Mi", "memory: 64Mi"))?;
        wait::until_ok("the new OOM score to be applied", WAIT_TIMEOUT, || {
            let script = "cat /proc/1/oom_score_adj /proc/self/oom_score_adj";
            let scores = cluster.ctl(&["exec", "web-0", "--", "sh", "-c", script])?;
            ensure!(scores.split_whitespace().eq(["0", "0"]), "the scores are {scores:?}");
            Ok(())
        })
    })
}

/// Each line of the log says what happened, in order.
#[test]
fn hooks_run_after_the_start_and_before_the_signal() -> Result<()> {
    with_cluster("hooks", TWO_NODES, |cluster| {
        cluster.import("busybox")?;
        let release = |post_start: &str| {
            let hooks = format!(
                "        volumes: [{{ name: data, mountPath: /data, size: 16Mi }}]
        lifecycle:
          postStart: {{ exec: {{ command: [sh, -c, '{post_start}'] }} }}
          preStop: {{ exec: {{ command: [sh, -c, 'sleep 1; echo preStop >>/data/log; exit 3'] }} }}
        resources:"
            );

            let script = "trap 'echo signal >>/data/log; exit 0' TERM; while sleep 0.1; do :; done";
            let manifest = shell("web", 1, script).replace("        resources:", &hooks);
            manifest.replace("terminationGracePeriod: 1s", "terminationGracePeriod: 20s")
                + "  update: { minReady: 0s }\n"
        };

        let log = || cluster.ctl(&["exec", "web-0", "--", "cat", "/data/log"]);
        apply_and_wait(cluster, &release("sleep 1; echo postStart >>/data/log"))?;
        ensure!(log()? == "postStart\n", "the task was ready before its hook had ended");

        let other = if cluster.task("web-0")?.node == "node-1" { "node-2" } else { "node-1" };
        cluster.migrate_and_wait("web-0", other)?;
        cluster.ctl(&["restart", "web", "--wait", "--timeout", "90s"])?;
        ensure!(log()? == "postStart\npreStop\nsignal\npostStart\n", "{}", log()?);

        let events = cluster.events()?;
        ensure!(
            events
                .iter()
                .any(|event| event.object == "task/web-0" && event.reason == "PreStopFailed"),
            "{events:?}"
        );

        let stderr = apply_failing(cluster, &release("echo no cache; exit 1"))?;
        ensure!(stderr.contains("postStart: `sh` exited with code 1: no cache"), "{stderr}");
        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "60s"]).map(drop)
    })
}
