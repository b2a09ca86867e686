//! Benchmarks the drain of a node with many sleeping tasks.

use std::time::Instant;

use anyhow::{Result, ensure};
use dray_e2e::cluster::{ClusterSize, with_limits};
use dray_e2e::manifest::{shell, without_min_ready};

use crate::report::{BenchReport, millis};

const SIZE: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };
const SCRIPT: &str = "exec sleep 1000000";

/// Starts `count` tasks on one node, and drains it.
pub(crate) fn measure(count: u32, report: &mut BenchReport) -> Result<()> {
    with_limits("bench", SIZE, ("16", "8Gi"), |cluster| {
        cluster.import("busybox")?;
        // Warm-up: get the image onto every node.
        cluster.ctl_with_stdin(
            &["apply", "-f", "-", "--wait"],
            shell("first", 3, SCRIPT).as_bytes(),
        )?;
        cluster.ctl(&["delete", "workload", "first"])?;

        let nodes = cluster.node_names();
        let on_others =
            |verb| nodes[1..].iter().try_for_each(|node| cluster.ctl(&[verb, node]).map(drop));
        on_others("cordon")?;

        let manifest = without_min_ready(&shell("many", count, SCRIPT));
        cluster.ctl_with_stdin(
            &["apply", "-f", "-", "--wait", "--timeout", "120s"],
            manifest.as_bytes(),
        )?;
        on_others("uncordon")?;

        let started = Instant::now();
        cluster.ctl(&["drain", &nodes[0], "--timeout", "10m"])?;
        report.add(&format!("drain.{count}"), "s", started.elapsed().as_secs_f64());

        let migrations = cluster.migrations()?;
        ensure!(
            migrations.iter().all(|one| one.failure.is_empty()),
            "a migration failed: {migrations:?}"
        );

        let freezes: Vec<f64> = migrations.iter().map(|one| millis(one.freeze_us)).collect();
        report.add_percentiles(&format!("drain.{count}.freeze"), &freezes, &[]);
        Ok(())
    })
}
