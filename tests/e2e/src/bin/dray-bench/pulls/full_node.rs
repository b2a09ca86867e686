//! Benchmarks a container's start on a node that runs 200 others, by turns with an empty node and
//! podman.

use std::time::Duration;

use anyhow::Result;
use dray_e2e::cluster::{Cluster, ClusterSize, clusters_dir, with_cluster};
use dray_e2e::registry::Layer;
use serde_json::json;

use super::engines::Engine;
use super::{serve, timed};
use crate::report::{BaselineSamples, BenchReport, median};

const SIZE: ClusterSize = ClusterSize { schedulers: 1, nodes: 2 };
const NEIGHBORS: u32 = 200;
const STARTS: usize = 21;
/// Lets a node finish removing the previous container.
const PAUSE: Duration = Duration::from_millis(300);

pub(crate) fn measure(report: &mut BenchReport) -> Result<()> {
    let mut full = Vec::new();
    let mut empty = Vec::new();
    let mut theirs = Vec::new();

    std::fs::create_dir_all(clusters_dir())?;
    let dir = tempfile::tempdir_in(clusters_dir())?;

    with_cluster("bench", SIZE, |cluster| {
        cluster.import("busybox")?;
        cluster.ctl(&["rebalance", "settings", "--mode", "off"])?;
        cluster.ctl(&["cordon", "node-2"])?;
        cluster.ctl_with_stdin(&["apply", "-f", "-", "--wait"], neighbors().as_bytes())?;

        let registry = serve(cluster, dir.path())?;
        registry.put_image("shell:1", &[&Layer::shell()?])?;
        let image = format!("{}/shell:1", registry.address);
        let dray = Engine::dray(cluster)?;
        let podman = Engine::podman(cluster, dir.path())?;

        // The first round pulls the image, which hardly moves the medians.
        for _ in 0..STARTS {
            switch_node(cluster, "node-2", "node-1")?;
            full.push(run_ms(&dray, &image)?);
            switch_node(cluster, "node-1", "node-2")?;
            empty.push(run_ms(&dray, &image)?);
            theirs.push(run_ms(&podman, &image)?);
        }
        Ok(())
    })?;

    let baselines = [
        BaselineSamples { name: "empty node", values: &empty },
        BaselineSamples { name: "podman", values: &theirs },
    ];
    report.add_compared(&format!("run.beside_{NEIGHBORS}"), "ms", median(&full), &baselines);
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

fn switch_node(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    cluster.ctl(&["cordon", from])?;
    cluster.ctl(&["uncordon", to]).map(drop)
}

fn run_ms(engine: &Engine, image: &str) -> Result<f64> {
    std::thread::sleep(PAUSE);
    Ok(timed(|| engine.run(image))? * 1e3)
}
