//! A cluster of the earlier release is upgraded one machine at a time, and no task restarts.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use dray_e2e::client::CounterClient;
use dray_e2e::cluster::{Cluster, with_binaries};
use dray_e2e::manifest::shell;

use crate::releases::{
    Releases, agent_version, cluster_version, wait_for_cluster_version, wait_for_new_agent,
};
use crate::{THREE_MACHINES, WAIT_TIMEOUT, load, volume};

/// Leaves the image's volume and health check to the defaults.
const DECLARED: &str = "{apiVersion: dray/v1, kind: Workload, metadata: {name: declared}, spec: \
                        {template: {containers: [{image: 'declared:1'}]}}}";

/// Leaves the restart policy, the image's volume and the health check's effect to the defaults.
const COMPOSE: &str = "name: shop
services:
  app:
    image: declared:1
    environment: {PASSWORD: '${PASSWORD:-hunter2}'}
    healthcheck: {test: [CMD, /bin/test, -d, /data], interval: 2s}
";

#[test]
fn upgrade_from_the_earlier_release_restarts_no_task() -> Result<()> {
    let releases = Releases::find()?;

    with_binaries("upgrade-earlier", THREE_MACHINES, &releases.earlier, |cluster| {
        let client = load::start(cluster)?;
        import_declaring_image(cluster)?;
        apply_all(cluster)?;
        migrate(cluster, &client, "node-2")?;
        let generations = load::generations(cluster)?;
        let version = cluster_version(cluster)?;

        // The task follows the earlier release as long as it can, and then the current one.
        for (node, compatible, other) in [
            ("node-1", ["node-3", "node-2"], Some("node-1")),
            ("node-2", ["node-1", "node-2"], Some("node-3")),
            ("node-3", ["node-3", "node-1"], None),
        ] {
            ensure!(cluster_version(cluster)? == version, "the version rose before {node}");
            let former = agent_version(cluster, node)?;
            releases.upgrade(cluster, &[&node.replace("node", "scheduler"), node])?;
            wait_for_new_agent(cluster, node, &former)?;

            // The earlier `clusterctl` must keep working.
            cluster.use_binaries(&releases.earlier);
            check_migrations(cluster, &client, compatible, other)
                .with_context(|| format!("after upgrading {node}"))?;
        }

        cluster.use_binaries(&releases.current);
        wait_for_cluster_version(cluster, version + 1)?;
        migrate(cluster, &client, "node-2")?;
        let upgraded = load::generations(cluster)?;
        ensure!(upgraded == generations, "tasks restarted: {generations:?}, then {upgraded:?}");

        // Neither do unchanged manifests restart anything, although their defaults have changed.
        apply_all(cluster)?;
        let applied = load::generations(cluster)?;
        ensure!(applied == generations, "`apply` restarted: {generations:?}, then {applied:?}");

        load::stop(client)
    })
}

fn import_declaring_image(cluster: &Cluster) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let script = include_str!("image.sh");
    let status = Command::new("sh").args(["-c", script]).current_dir(&dir).status()?;
    ensure!(status.success(), "failed to build the image: {status}");

    cluster.ctl(&["image", "import", &dir.path().join("image.tar").to_string_lossy()]).map(drop)
}

/// Applies all workloads, and waits until they are ready.
fn apply_all(cluster: &Cluster) -> Result<()> {
    let defaults = shell("defaults", 1, "sleep 99999").replace("  lease: 0s\n", "");
    let replicated = volume::manifest("db", "replicas: 2, replicationInterval: 5s");
    let manifests = [load::manifests(), defaults, replicated, DECLARED.into()].join("---\n");
    cluster.ctl_with_stdin(&["apply", "-f", "-"], manifests.as_bytes())?;

    let compose = cluster.dir().join("compose.yaml");
    std::fs::write(&compose, COMPOSE)?;
    cluster.ctl(&["apply", "-f", &compose.to_string_lossy()]).map(drop)
}

/// Migrates Redis to two nodes of its release, one with each engine, and then has a migration to a
/// node of the `other` release refused.
fn check_migrations(
    cluster: &mut Cluster,
    client: &CounterClient,
    compatible: [&str; 2],
    other: Option<&str>,
) -> Result<()> {
    for (target, engine) in compatible.into_iter().zip([Some("criu"), None]) {
        cluster.use_engine(engine);
        migrate(cluster, client, target).with_context(|| format!("to {target}, {engine:?}"))?;
    }

    if let Some(target) = other {
        let refusal = cluster.ctl_refused(&["migrate", "redis-0", "--to", target], b"")?;
        ensure!(refusal.contains("upgrade Dray on"), "{refusal}");
        ensure!(cluster.wait_running("redis-0")?.node == compatible[1], "the task has left");
        client.wait_for_progress(WAIT_TIMEOUT)?;
    }
    Ok(())
}

/// Migrates Redis unless it is on the target, and checks that old and new connections reach it.
fn migrate(cluster: &Cluster, client: &CounterClient, target: &str) -> Result<()> {
    if cluster.wait_running("redis-0")?.node != target {
        cluster.migrate_and_wait("redis-0", target)?;
    }

    client.wait_for_progress(WAIT_TIMEOUT)?;
    load::check_reachable(cluster)
}
