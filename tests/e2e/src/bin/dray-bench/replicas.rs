//! Benchmarks the time from `apply` until many replicas are all running.

use std::time::Instant;

use anyhow::Result;
use dray_e2e::cluster::{ClusterSize, with_cluster};
use dray_e2e::manifest::{COUNTER_SCRIPT, shell, without_min_ready};

use crate::report::BenchReport;

const SIZE: ClusterSize = ClusterSize { schedulers: 3, nodes: 3 };

/// Starts `count` replicas.
pub(crate) fn measure(count: u32, report: &mut BenchReport) -> Result<()> {
    let mut took = f64::NAN;
    with_cluster("bench", SIZE, |cluster| {
        cluster.import("busybox")?;
        // Warm-up: get the image onto every node and use it once.
        cluster.apply(&shell("first", 3, COUNTER_SCRIPT))?;
        for slot in 0..3 {
            cluster.wait_running(&format!("first-{slot}")).map(drop)?;
        }

        let started = Instant::now();
        let manifest = without_min_ready(&shell("many", count, COUNTER_SCRIPT));
        cluster.ctl_with_stdin(
            &["apply", "-f", "-", "--wait", "--timeout", "120s"],
            manifest.as_bytes(),
        )?;
        took = started.elapsed().as_secs_f64();

        Ok(())
    })?;

    report.add(&format!("apply_to_running.{count}"), "s", took);
    report.add("apply_to_running.rate", "1/s", f64::from(count) / took);
    Ok(())
}
