//! Rolling reboots and upgrades, and drains with a deadline. The reboots of local nodes are
//! simulated.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{Cluster, with_cluster};
use dray_e2e::promise::{self, Load};
use dray_e2e::{short_or_full, wait};

use crate::{QUORUM, TWO_NODES};

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);

/// A workload that publishes the port 8080.
const WEB: &str = "{apiVersion: dray/v1, kind: Workload, metadata: {name: web}, spec: {update: \
                   {minReady: 0s}, template: {terminationGracePeriod: 0s, containers: [{image: \
                   'busybox:1', command: [httpd, -f], ports: [{port: 80, publish: 8080}]}]}}}";

/// Returns a workload whose task has `mebibytes` of memory, and logs one line when it starts.
fn workload(name: &str, mebibytes: u32, fields: &str) -> String {
    let script = serde_json::Value::from(include_str!("maintenance/hold_memory.py"));

    format!(
        "{{apiVersion: dray/v1, kind: Workload, metadata: {{name: {name}}}, spec: {{{fields}, \
         update: {{minReady: 0s}}, template: {{terminationGracePeriod: 0s, containers: [{{image: \
         'python:3.11', command: [/usr/bin/python3, -c, {script}, '{mebibytes}']}}]}}}}}}"
    )
}

fn boot_ids(cluster: &Cluster) -> Result<Vec<String>> {
    cluster
        .node_names()
        .iter()
        .map(|node| cluster.ctl(&["local", "exec", node, "cat", "/run/boot_id"]))
        .collect()
}

/// Waits until a node accepts or refuses an external client's connections to the port of [`WEB`].
fn wait_for_published_port(cluster: &Cluster, node: &str, is_open: bool) -> Result<()> {
    let connect = format!("exec 3<>/dev/tcp/{}/8080", cluster.member(node)?.underlay());
    let what = format!("{node} to {} connections", if is_open { "accept" } else { "refuse" });

    wait::until_ok(&what, WAIT_TIMEOUT, || {
        let arguments = ["local", "exec", "client", "bash", "-c", &connect];
        let output = cluster.ctl_output(&arguments, b"")?;
        ensure!(output.status.success() == is_open, "{output:?}");
        Ok(())
    })
}

/// The leader dies on the way, as if its machine were among those that reboot.
#[test]
fn every_node_reboots_and_no_client_notices() -> Result<()> {
    with_cluster("promise", QUORUM, |cluster| {
        for image in promise::IMAGES {
            cluster.import(image)?;
        }

        let websockets = short_or_full(100, 1000);
        let load = Load { websockets, transactions_per_second: 100, is_emulated: false };
        let round = || {
            let before = boot_ids(cluster)?;
            cluster.ctl(&["cluster", "reboot", "--no-wait"])?;
            wait::until_ok("a node to reboot", 2 * WAIT_TIMEOUT, || {
                let status = cluster.ctl(&["cluster", "maintenance"])?;
                ensure!(status.contains("Rebooting") || status.contains("Done"), "{status}");
                Ok(())
            })?;

            let leader = cluster.leader()?;
            cluster.kill(&leader)?;
            cluster.ctl(&["local", "start", &leader])?;
            cluster.ctl(&["cluster", "maintenance", "follow", "--timeout", "5m"])?;
            ensure!(
                boot_ids(cluster)?.iter().all(|id| !before.contains(id)),
                "a node hasn't rebooted"
            );
            ensure!(cluster.nodes()?.iter().all(|node| !node.cordoned), "a node is still cordoned");

            Ok(())
        };

        eprintln!(
            "{}",
            promise::check(cluster, load, || (0..short_or_full(1, 3)).try_for_each(|_| round()))?
        );

        Ok(())
    })
}

#[test]
fn maintenance_stops_at_a_failure_and_resumes() -> Result<()> {
    with_cluster("maintenance", TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.apply(&workload("stuck", 0, "migration: {mode: never}"))?;
        cluster.wait_running("stuck-0")?;
        let refusal = cluster.ctl_output(&["cluster", "reboot"], b"")?;
        let plan = String::from_utf8_lossy(&refusal.stdout);
        ensure!(!refusal.status.success() && plan.contains("stuck-0 can't leave"), "{refusal:?}");
        cluster.apply(&workload("stuck", 0, "migration: {mode: never, fallback: restart}"))?;

        cluster.import("busybox")?;
        cluster.apply(WEB)?;
        cluster.wait_running("web-0")?;

        let dir = cluster.dir().display();
        let before = boot_ids(cluster)?;
        let command =
            format!("echo $DRAY_NODE >>{dir}/runs; printf '%9999s\\033[2J'; cat {dir}/patch");
        let failure = cluster.ctl_refused(&["cluster", "reboot", "--run", &command], b"")?;
        ensure!(
            failure.contains("exited with code 1") && failure.contains("No such file"),
            "{failure}"
        );
        ensure!(
            failure.len() < 4000 && !failure.contains('\x1b'),
            "the node's output isn't shortened and escaped"
        );
        ensure!(boot_ids(cluster)? == before, "a node has rebooted after the failure");
        for node in cluster.nodes()? {
            wait_for_published_port(cluster, &node.name, !node.cordoned)?;
        }

        let second = cluster.ctl_refused(&["cluster", "upgrade"], b"")?;
        ensure!(second.contains("another maintenance"), "{second}");
        std::fs::write(cluster.dir().join("patch"), "")?;
        cluster.ctl(&["cluster", "maintenance", "resume", "--timeout", "90s"])?;

        let runs = std::fs::read_to_string(cluster.dir().join("runs"))?;
        let runs: Vec<_> = runs.lines().collect();
        ensure!(runs.len() == 3 && runs[0] == runs[1] && runs[1] != runs[2], "{runs:?}");
        for node in cluster.node_names() {
            wait_for_published_port(cluster, &node, true)?;
        }

        cluster.wait_running("stuck-0").map(drop)
    })
}

/// `dray-drain.service` runs this command when a machine shuts down.
#[test]
fn node_drains_itself_until_its_next_boot() -> Result<()> {
    with_cluster("shutdown", TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.apply(&workload("small", 0, "replicas: 5"))?;
        cluster.ctl(&["uncordon", "node-2"])?;

        let agent = dray_e2e::cluster::built_binary("dray-node-agent")?.display().to_string();
        let config = cluster.layout().config(cluster.member("node-1")?).display().to_string();
        cluster.ctl(&["local", "exec", "node-1", &agent, "--config", &config, "--drain"])?;
        cluster.ctl(&["local", "reboot", "node-1"])?;

        let tasks = cluster.tasks()?;
        ensure!(
            tasks.iter().all(|task| task.node == "node-2") && cluster.migrations()?.len() == 5,
            "{tasks:?}"
        );
        wait::until("node-1 to be uncordoned", WAIT_TIMEOUT, || {
            Ok(cluster.nodes()?.iter().all(|node| !node.cordoned).then_some(()))
        })
    })
}

/// The bandwidth limit makes the tasks too large for the deadline.
#[test]
#[ignore = "waits for a periodic checkpoint and for usage samples; run by `make campaigns`"]
fn campaign_late_tasks_leave_by_checkpoint_or_restart() -> Result<()> {
    with_cluster("deadline", TWO_NODES, |cluster| {
        cluster.import("python")?;
        cluster.ctl(&["cordon", "node-2"])?;
        let manifests = [
            workload("small", 0, "replicas: 3"),
            workload(
                "saved",
                16,
                "onNodeLoss: restore, checkpoint: {interval: 10s}, migration: {bandwidth: 1Mi}",
            ),
            workload("cache", 16, "migration: {bandwidth: 1Mi, fallback: restart}"),
        ];
        cluster.apply(&manifests.join("\n---\n"))?;
        cluster.ctl(&["uncordon", "node-2"])?;

        wait::until_ok("the plan to have both fallbacks", WAIT_TIMEOUT, || {
            let plan = cluster.ctl(&["drain", "node-1", "--deadline", "30s", "--dry-run"])?;
            let has = |start: [&str; 2]| {
                plan.lines().any(|line| line.split_whitespace().take(2).eq(start))
            };
            ensure!(has(["saved-0", "checkpoint"]) && has(["cache-0", "restart"]), "{plan}");
            Ok(())
        })?;

        cluster.ctl(&["drain", "node-1", "--deadline", "30s", "--timeout", "90s"])?;
        cluster.ctl(&["local", "reboot", "node-1"])?;
        for task in ["small-0", "saved-0", "cache-0"] {
            ensure!(cluster.wait_running(task)?.node == "node-2", "{task} hasn't left");
        }

        let restored = cluster
            .events()?
            .into_iter()
            .any(|event| event.object == "task/saved-0" && event.reason == "Restoring");
        let logs = cluster.ctl(&["logs", "saved-0"])?;
        ensure!(restored && logs.matches("started").count() <= 1, "saved-0 has restarted: {logs}");

        Ok(())
    })
}
