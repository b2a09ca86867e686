//! Benchmarks the time from `apply` until many replicas are all running.

use crate::report::Report;
use anyhow::Result;
use dray_e2e::cluster::{Size, with};
use dray_e2e::manifest::{COUNT, hurried, shell};
use std::time::Instant;

const SIZE: Size = Size { schedulers: 3, nodes: 3 };

/// Starts `count` replicas.
pub(crate) fn measure(count: u32, report: &mut Report) -> Result<()> {
    let mut took = f64::NAN;
    with("bench", SIZE, |cluster| {
        cluster.import("busybox")?;
        // Warm-up: get the image onto every node and use it once.
        cluster.apply(&shell("first", 3, COUNT))?;
        (0..3).try_for_each(|slot| cluster.running(&format!("first-{slot}")).map(drop))?;
        let began = Instant::now();
        let manifest = hurried(&shell("many", count, COUNT));
        cluster.ctl_with(&["apply", "-f", "-", "--wait", "--timeout", "120s"], manifest.as_bytes())?;
        took = began.elapsed().as_secs_f64();
        Ok(())
    })?;
    report.add(&format!("apply_to_running.{count}"), "s", took);
    report.add("apply_to_running.rate", "1/s", f64::from(count) / took);
    Ok(())
}
