//! Benchmarks a container's start on a node that runs 200 others, by turns with an empty node.

use crate::report::{BaselineSamples, BenchReport, median};
use anyhow::Result;
use dray_e2e::cluster::{Cluster, ClusterSize, with_cluster};
use serde_json::json;
use std::time::{Duration, Instant};

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 2 };
const NEIGHBORS: u32 = 200;
const STARTS: usize = 21;
/// Lets a node finish removing the previous container.
const PAUSE: Duration = Duration::from_millis(300);

pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    let mut full = Vec::new();
    let mut empty = Vec::new();

    with_cluster("bench", SIZE, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["balancer", "--mode", "off"])?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait"], neighbors().as_bytes())?;

        for _ in 0..STARTS {
            full.push(run_on(cluster, "node-1", "node-2")?);
            empty.push(run_on(cluster, "node-2", "node-1")?);
        }
        Ok(())
    })?;

    let baseline = BaselineSamples { name: "empty node", values: &empty };
    report.add_compared(&format!("run.beside_{NEIGHBORS}"), "ms", median(&full), &[baseline]);
    Ok(())
}

fn neighbors() -> String {
    let container = json!({
        "image": "busybox:1",
        "command": ["sleep", "9999"],
        "resources": { "requests": { "cpu": "1m", "memory": "4Mi" } },
    });
    let template = json!({ "terminationGracePeriod": "0s", "containers": [container] });
    let spec = json!({ "replicas": NEIGHBORS, "template": template });

    json!({ "apiVersion": "dray/v1", "kind": "Workload", "metadata": { "name": "many" }, "spec": spec })
        .to_string()
}

/// Returns how many milliseconds it takes to run a container on `node`.
fn run_on(cluster: &Cluster, node: &str, other: &str) -> Result<f64> {
    cluster.ctl(&["cordon", other])?;
    cluster.ctl(&["uncordon", node])?;
    std::thread::sleep(PAUSE);

    let started = Instant::now();
    cluster.ctl(&["run", "--rm", "busybox:1", "true"])?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}
