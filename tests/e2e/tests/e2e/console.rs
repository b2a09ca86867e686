//! Runs the browser tests in `ctl/console/test`. They need `make console-tools`.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{
    Cluster, ClusterSize, built_binary, repository, with_cluster, with_flags, with_limits,
};
use dray_e2e::manifest::redis;

use crate::QUORUM;

/// Runs one file of tests on the cluster's client machine, which reaches nothing but the cluster.
fn run_browser(cluster: &Cluster, file: &str) -> Result<()> {
    let mut playwright = Command::new("nsenter");
    playwright.arg(format!("--net={}", cluster.netns("client")?.display()));
    playwright
        .args(["node_modules/.bin/playwright", "test", file])
        .current_dir(repository().join("ctl/console"));

    let status = playwright
        .env("CLUSTERCTL", built_binary("clusterctl")?)
        .env("DRAY_LOCAL_DIR", cluster.dir())
        .status()?;
    ensure!(status.success(), "the browser tests in {file} failed");

    Ok(())
}

#[test]
fn console_operates_a_cluster_under_a_client() -> Result<()> {
    with_cluster("console", QUORUM, |cluster| {
        cluster.import("redis")?;
        cluster.import("busybox")?;
        cluster.apply(&redis(1, "60s"))?;
        cluster.wait_running("redis-0")?;

        let client = cluster.start_counter_every(Duration::from_millis(20), "redis-0", "node-3")?;
        run_browser(cluster, "operate.spec.ts")?;
        client.wait_for_progress(Duration::from_secs(30))?;

        let errors = client.stop().errors;
        ensure!(errors.is_empty(), "client errors: {errors:?}");
        Ok(())
    })
}

#[test]
fn console_shows_what_is_broken() -> Result<()> {
    with_cluster("console-status", QUORUM, |cluster| {
        cluster.import("busybox")?;
        run_browser(cluster, "status.spec.ts")
    })
}

/// Also saves a screenshot of every view in `target/console`.
#[test]
#[ignore = "takes minutes; run by `make campaigns`"]
fn campaign_every_view_in_both_themes_and_on_a_phone() -> Result<()> {
    with_limits("console-views", QUORUM, ("500m", "1Gi"), |cluster| {
        for image in ["redis", "busybox"] {
            cluster.import(image)?;
        }
        run_browser(cluster, "views.spec.ts")
    })
}

#[test]
#[ignore = "takes minutes; run by `make campaigns`"]
fn campaign_console_with_5000_nodes() -> Result<()> {
    // `local up` chooses this timing for hollow nodes, but only in a new cluster, and the browser
    // test adds them later. 5,000 heartbeats per second would saturate the scheduler.
    let timing =
        ["--timing=heartbeat_ms=5000", "--timing=lease_ms=30000", "--timing=loss_ms=45000"];

    with_flags("console-large", ClusterSize { schedulers: 1, nodes: 1 }, &timing, |cluster| {
        cluster.import("busybox")?;
        run_browser(cluster, "large.spec.ts")
    })
}
