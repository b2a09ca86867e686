//! A checkpoint stops its task only after a trial restore, which leaves the original alone. A real
//! restore wipes what a fork wipes.

use std::fs;

use anyhow::{Result, ensure};
use dray_e2e::cluster::faults::{FaultAction, FaultPoint};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster, with_limits};
use dray_e2e::manifest::{load, python};
use dray_e2e::wait;
use serde_json::json;

use super::{WAIT_TIMEOUT, counter, ready, wait_for_count_above};

const ONE_NODE: ClusterSize = ClusterSize { schedulers: 1, nodes: 1 };
const NODE: &str = "node-1";

#[test]
fn task_is_stopped_only_if_it_restores_and_is_then_wiped_like_a_fork() -> Result<()> {
    with_cluster("checkpoint-trial", ONE_NODE, |cluster| {
        let host = cluster.dir().join("host");
        fs::create_dir(&host)?;
        cluster.configure(NODE, &format!("host_paths = [\"{}:rw\"]\n", host.display()))?;
        cluster.import("python")?;

        let host_paths = json!([{ "path": host, "mountPath": "/host" }]);
        let volumes = json!([{ "name": "data", "mountPath": "/data", "size": "64Mi" }]);
        let mounts = format!(r#""hostPaths":{host_paths},"volumes":{volumes},"user":"#);
        let sharer = python("sharer", include_str!("sharer.py"));
        cluster.apply(&sharer.replacen(r#""user":"#, &mounts, 1))?;
        cluster.apply(&python("timer", include_str!("timer.py")))?;
        cluster.apply(&python("wiped", include_str!("wiped.py")))?;

        task_that_criu_cannot_restore_goes_on(cluster)?;
        trial_leaves_the_original_alone(cluster)?;
        restore_wipes_marked_memory(cluster)
    })
}

fn task_that_criu_cannot_restore_goes_on(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_output(&["logs", "timer-0"], "running")?;
    let created =
        cluster.ctl_output(&["checkpoint", "create", "timer-0", "--name", "timer"], b"")?;

    // A later CRIU may be able to restore the timer.
    if created.status.success() {
        cluster.ctl(&["checkpoint", "restore", "timer", "--timeout", "30s"])?;
    } else {
        let failure = cluster.checkpoint("timer")?.failure;
        ensure!(failure.contains("trial restore") && failure.contains("timer"), "{failure}");
    }
    ensure_still_running(cluster, "timer-0")
}

fn trial_leaves_the_original_alone(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_output(&["logs", "sharer-0"], "running")?;

    // The copy is complete at this point, and is then killed while it holds the mutexes.
    let failpoint = cluster.failpoint(NODE, FaultPoint::CheckpointRestored, FaultAction::Fail)?;
    let refused = cluster.ctl_refused(&["checkpoint", "create", "sharer-0"], b"")?;
    ensure!(failpoint.is_reached(), "{refused}");
    ensure_still_running(cluster, "sharer-0")?;

    let shadows = fs::read_dir(cluster.data_dir(NODE)?.join("shadows"))?;
    ensure!(shadows.count() == 0, "the copy of the host path is left");
    Ok(())
}

fn restore_wipes_marked_memory(cluster: &Cluster) -> Result<()> {
    cluster.wait_for_output(&["logs", "wiped-0"], "marked 1.0, other 1.0.")?;
    cluster.ctl(&["checkpoint", "create", "wiped-0", "--name", "wiped"])?;
    cluster.ctl(&["checkpoint", "restore", "wiped"])?;
    cluster.wait_for_output(&["logs", "wiped-0"], "marked 0.0, other 1.0.").map(drop)
}

/// Checks that a task runs, has never been restarted, and hasn't found anything wrong.
fn ensure_still_running(cluster: &Cluster, task: &str) -> Result<()> {
    cluster.wait_for_output(&["exec", task, "--", "python3", "-c", MARK], "marked")?;
    let log = cluster.wait_for_output(&["logs", task], "running True")?;
    ensure!(!log.contains("BAD"), "{log}");
    ensure!(cluster.task(task)?.restarts == 0, "{task} was restarted");
    Ok(())
}

/// Creates the file for which the tasks look.
const MARK: &str = "open('/tmp/mark', 'w'); print('marked')";

#[test]
#[ignore = "takes half a minute"]
fn campaign_trial_survives_a_full_node_and_a_killed_agent() -> Result<()> {
    with_limits("checkpoint-full", ONE_NODE, ("2", "320Mi"), |cluster| {
        cluster.import("busybox")?;
        cluster.apply(&counter())?;
        let count = wait_for_count_above(cluster, 5)?;

        let pause = cluster.failpoint(NODE, FaultPoint::CheckpointRestored, FaultAction::Pause)?;
        cluster.ctl(&["checkpoint", "create", "counter-0", "--name", "killed", "--no-wait"])?;
        pause.wait_reached()?;
        ensure!(cluster.processes_of("counter-0")?.len() == 2, "there is no copy");
        ensure!(cluster.nodes_running("counter-0")?.is_empty(), "the task or its copy runs");
        cluster.kill(NODE)?;
        drop(pause);
        cluster.up()?;

        // The new agent takes the checkpoint again.
        wait::until("the checkpoint", WAIT_TIMEOUT, || ready(cluster, "killed").map(Some))?;
        cluster.ctl(&["checkpoint", "restore", "killed"])?;
        wait_for_count_above(cluster, count)?;
        cluster.audit()?;

        // This task doesn't fit on the node twice.
        cluster.import_load()?;
        let arguments = ["--mib=200", "--hot-mib=2", "--rate=1"];
        cluster.apply(&load("load", 1, &arguments, 256, "{ timeout: 120s }"))?;
        cluster.wait_running("load-0")?;
        cluster.load_client("load-0", NODE)?.check()?;

        cluster.ctl(&["checkpoint", "create", "load-0", "--name", "large"])?;
        cluster.ctl(&["checkpoint", "restore", "large"])?;
        cluster.load_client("load-0", NODE)?.check().map(drop)
    })
}
