//! Benchmarks volume replication: its overhead for a writing task, and the replication lag.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use dray_e2e::wait;
use serde_json::json;

use crate::report::{BenchReport, median};

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 2 };
const TASK: &str = "writer-0";
/// Target write rates of the task, in MB/s.
const RATES: [u32; 2] = [10, 50];
const REPLICATION_INTERVAL: &str = "10s";
/// Duration of each measurement, in seconds.
const SECONDS: usize = 30;
const FIRST_SYNC_TIMEOUT: Duration = Duration::from_secs(120);

/// One second of writing: MB written, and the latency of the slowest write in ms.
type WriteSample = (f64, f64);

/// Measures each write rate with and without a volume replica.
pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    with_cluster("bench-copies", SIZE, |cluster| {
        cluster.import("python")?;
        RATES.into_iter().try_for_each(|rate| measure_at_rate(cluster, rate, report))
    })
}

fn measure_at_rate(cluster: &Cluster, rate: u32, report: &mut BenchReport) -> Result<()> {
    start(cluster, rate, 1)?;
    sleep(Duration::from_secs(SECONDS as u64));
    let alone = recent_samples(cluster)?;
    start(cluster, rate, 2)?;
    wait::until("the first replication", FIRST_SYNC_TIMEOUT, || {
        Ok(replication_lag_s(cluster).ok())
    })?;

    let mut behind = Vec::new();
    for _second in 0..SECONDS {
        sleep(Duration::from_secs(1));
        behind.push(replication_lag_s(cluster)?);
    }

    let copied = recent_samples(cluster)?;
    cluster.ctl(&["delete", "workload", "writer", "--volumes", "--wait"])?;
    for (name, seconds) in [("alone", &alone), ("copied", &copied)] {
        let (speeds, slowest): (Vec<f64>, Vec<f64>) = seconds.iter().copied().unzip();
        report.add_median(&format!("copies.{rate}MBps.{name}.written"), "MB/s", &speeds);
        report.add_percentiles(&format!("copies.{rate}MBps.{name}.slowest_write"), &slowest, &[]);
    }

    report.add(&format!("copies.{rate}MBps.behind.p50"), "s", median(&behind));
    report.add(
        &format!("copies.{rate}MBps.behind.max"),
        "s",
        behind.iter().copied().fold(0.0, f64::max),
    );

    Ok(())
}

/// Starts the writer task on an empty volume whose `replicas` is set to `copies`.
fn start(cluster: &Cluster, rate: u32, copies: u32) -> Result<()> {
    if cluster.task(TASK).is_ok() {
        cluster.ctl(&["delete", "workload", "writer", "--volumes", "--wait"])?;
    }

    let container = json!({
        "name": "main",
        "image": "python:3.11",
        "user": "0",
        "command": ["/usr/bin/python3", "-c", include_str!("copies/writer.py"), rate.to_string()],
        "volumes": [{ "name": "data", "mountPath": "/data", "size": "1Gi", "replicas": copies, "replicationInterval": REPLICATION_INTERVAL }],
    });
    let spec = json!({ "template": { "containers": [container], "terminationGracePeriod": "0s" } });

    let metadata = json!({ "name": "writer" });
    let manifest =
        json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": metadata, "spec": spec });
    cluster.apply(&manifest.to_string())?;

    cluster.wait_running(TASK).map(drop)
}

/// Parses the most recent per-second samples from the writer task's log.
fn recent_samples(cluster: &Cluster) -> Result<Vec<WriteSample>> {
    let log = cluster.ctl(&["logs", TASK, "--tail", &SECONDS.to_string()])?;
    let second = |line: &str| {
        let (speed, slowest) = line.split_once(' ')?;
        Some((speed.parse().ok()?, slowest.parse().ok()?))
    };
    let seconds: Option<Vec<WriteSample>> = log.lines().map(second).collect();
    let seconds = seconds.with_context(|| log.clone())?;
    ensure!(seconds.len() > SECONDS / 2, "{log}");
    Ok(seconds)
}

/// Returns the replication lag: the age of the replica's data, in seconds.
fn replication_lag_s(cluster: &Cluster) -> Result<f64> {
    let at = cluster
        .volumes()?
        .into_iter()
        .find_map(|volume| volume.copy?.at)
        .context("volume has not been replicated yet")?;
    let at = humantime::parse_rfc3339(&at).with_context(|| at.clone())?;
    Ok(SystemTime::now().duration_since(at).unwrap_or_default().as_secs_f64())
}
