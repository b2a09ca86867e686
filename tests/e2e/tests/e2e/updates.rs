//! Rolling updates: automatic rollback of failing releases, `rollout undo`, update order, and in-place
//! updates.

use crate::THREE;
use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with};
use dray_e2e::manifest::shell;
use dray_e2e::wait;
use std::time::Duration;

const GOOD: &str = "trap 'exit 0' TERM; while sleep 0.2; do :; done";
const SOON: Duration = Duration::from_secs(60);

/// Returns a manifest with three replicas that run `script`. Each must be ready for `min_ready` before the
/// next is replaced.
fn release(script: &str, min_ready: &str) -> String {
    format!("{}  update: {{ minReady: {min_ready} }}\n", shell("web", 3, script))
}

/// Applies a manifest and waits for the rollout to succeed.
fn waited(cluster: &Cluster, manifest: &str) -> Result<String> {
    cluster.ctl_with(&["apply", "-f", "-", "--wait", "--timeout", "90s"], manifest.as_bytes())
}

/// Applies a manifest whose rollout must fail, and returns the error message.
fn failed(cluster: &Cluster, manifest: &str) -> Result<String> {
    cluster.ctl_refused(&["apply", "-f", "-", "--wait", "--timeout", "90s"], manifest.as_bytes())
}

/// Returns the tasks' epochs. A task's epoch increases with each new instance.
fn epochs(cluster: &Cluster) -> Result<Vec<u64>> {
    Ok(cluster.tasks()?.into_iter().map(|task| task.epoch).collect())
}

/// Checks that only the last task was updated, and that it was then rolled back to the previous release.
fn only_the_last_was_replaced(cluster: &Cluster, before: &[u64]) -> Result<()> {
    let status = cluster.ctl_refused(&["rollout", "status", "web"], b"")?;
    ensure!(status.contains("revision 2 has failed"), "{status}");
    wait::settled("the previous release to be restored", SOON, || {
        let after = epochs(cluster)?;
        ensure!(after[..2] == before[..2], "the first two tasks were replaced: epochs went from {before:?} to {after:?}");
        ensure!(after[2] == before[2] + 2, "the last task should be replaced twice: epochs went from {before:?} to {after:?}");
        ensure!(cluster.tasks()?.iter().all(|task| task.ready), "not all tasks are ready");
        Ok(())
    })
}

#[test]
fn a_release_that_fails_at_once_replaces_one_task_and_is_rolled_back() -> Result<()> {
    with("bad-release", THREE, |cluster| {
        cluster.import("busybox")?;
        waited(cluster, &release(GOOD, "10s"))?;
        let before = epochs(cluster)?;
        let said = failed(cluster, &release("echo no such database; exit 3", "10s"))?;
        ensure!(said.contains("revision 2 has failed; revision 3 replaces it"), "{said}");
        ensure!(said.contains("task/web-2") && said.contains("| no such database"), "{said}");
        only_the_last_was_replaced(cluster, &before)?;
        let history = cluster.ctl(&["rollout", "history", "web"])?;
        ensure!(history.contains("rollback to 1") && history.contains("no such database"), "{history}");
        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

#[test]
fn a_release_that_fails_after_seconds_is_rolled_back_too() -> Result<()> {
    with("late-failure", THREE, |cluster| {
        cluster.import("busybox")?;
        waited(cluster, &release(GOOD, "5s"))?;
        let before = epochs(cluster)?;
        let said = failed(cluster, &release("echo working; sleep 2; echo out of luck; exit 1", "5s"))?;
        ensure!(said.contains("revision 2 has failed") && said.contains("| out of luck"), "{said}");
        only_the_last_was_replaced(cluster, &before)?;
        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

#[test]
fn undo_brings_the_release_before_back_and_an_old_copy_overwrites_nothing() -> Result<()> {
    with("undo", THREE, |cluster| {
        cluster.import("busybox")?;
        waited(cluster, &release(&format!("echo first; {GOOD}"), "0s"))?;
        let refused = cluster.ctl_refused(&["rollout", "undo", "web"], b"")?;
        ensure!(refused.contains("no earlier revision"), "{refused}");
        let copy = cluster.ctl(&["get", "workload", "web", "-o", "yaml"])?;
        waited(cluster, &release(&format!("echo second; {GOOD}"), "0s"))?;
        ensure!(cluster.ctl(&["logs", "web-0"])?.contains("second"), "the first release still runs");

        let refused = cluster.ctl_refused(&["apply", "-f", "-"], copy.as_bytes())?;
        ensure!(refused.contains("has changed since"), "{refused}");

        let undone = cluster.ctl(&["rollout", "undo", "web", "--wait", "--timeout", "60s"])?;
        ensure!(undone.contains("goes back to revision 1, as revision 3"), "{undone}");
        for task in ["web-0", "web-1", "web-2"] {
            ensure!(cluster.ctl(&["logs", task])?.contains("first"), "{task} still runs the second release");
        }
        cluster.ctl(&["delete", "workload", "web", "--wait", "--timeout", "30s"]).map(drop)
    })
}

/// With `order: startFirst`, the number of ready tasks never drops below the replica count, and every task is
/// replaced.
#[test]
fn a_new_task_can_be_ready_before_an_old_one_ends() -> Result<()> {
    with("start-first", THREE, |cluster| {
        cluster.import("busybox")?;
        let release = |word: &str| {
            let policy = "  update: { minReady: 500ms, order: startFirst }\n  disruptionBudget: 0\n";
            format!("{}{policy}", shell("web", 2, &format!("echo {word}; {GOOD}")))
        };
        waited(cluster, &release("first"))?;
        cluster.apply(&release("second"))?;
        wait::until("the rolling update to finish", SOON, || {
            let tasks = cluster.tasks()?;
            let ready = tasks.iter().filter(|task| task.ready).count();
            ensure!(ready >= 2, "only {ready} tasks are ready: {tasks:?}");
            Ok((tasks.len() == 2 && tasks.iter().all(|task| task.epoch > 1)).then_some(()))
        })?;
        ensure!(cluster.ctl(&["logs", "web-0"])?.contains("second"), "the first release still runs");
        Ok(())
    })
}

#[test]
fn limits_and_grace_change_while_a_task_runs() -> Result<()> {
    with("adjusted", THREE, |cluster| {
        cluster.import("busybox")?;
        let manifest = shell("web", 1, GOOD);
        waited(cluster, &manifest)?;
        let (before, quota) = (cluster.task("web-0")?, cluster.cpu_quota("web-0")?);
        let changed = manifest
            .replace("limits: {", "limits: { cpu: 250m,")
            .replace("terminationGracePeriod: 1s", "terminationGracePeriod: 2s");
        waited(cluster, &changed)?;
        wait::settled("the new CPU limit to be applied", SOON, || {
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
