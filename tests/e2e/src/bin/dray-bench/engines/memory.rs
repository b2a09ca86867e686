//! How much more memory a pre-forking server has after a migration.

use std::time::Duration;

use anyhow::{Result, ensure};
use dray_e2e::cluster::Cluster;
use dray_e2e::wait;
use serde_json::json;

use super::{PRE_RESTORE, TASK, manifest, migrate};
use crate::report::{BaselineSamples, BenchReport};

pub(super) const NAME: &str = "engines.gunicorn";

pub(super) fn measure(cluster: &Cluster, report: &mut BenchReport) -> Result<()> {
    let start = r#"printf %s "$0" >app.py; exec python3 -m gunicorn --preload --workers 4 app"#;
    let application = include_str!("../../../../tests/programs/served/preloaded.py");
    cluster.import("gunicorn")?;
    cluster.apply(&manifest(
        "server",
        &json!({
            "image": "gunicorn:20",
            "command": ["/bin/sh", "-c", start, application],
            "resources": { "limits": { "memory": "1Gi" } },
        }),
    ))?;
    wait::until_ok("all workers to start", Duration::from_secs(60), || {
        let status = shell(cluster, "wget -q -O - http://127.0.0.1:8000/check")?;
        ensure!(status.contains("forks 4"), "{status}");
        Ok(())
    })?;

    let before = anonymous_kib(cluster)?;
    migrate(cluster, "", &PRE_RESTORE)?;
    let growth = anonymous_kib(cluster)? / before;

    migrate(cluster, "", &["--engine=criu"])?;
    // CRIU's copy gets its pages after it has resumed.
    std::thread::sleep(Duration::from_secs(3));
    let criu = BaselineSamples { name: "criu", values: &[anonymous_kib(cluster)? / before] };

    report.add_compared(&format!("{NAME}.memory"), "times", growth, &[criu]);
    Ok(())
}

fn anonymous_kib(cluster: &Cluster) -> Result<f64> {
    let sum = "awk '/^Pss_Anon/ { sum += $2 } END { print sum }' /proc/[0-9]*/smaps_rollup";
    Ok(shell(cluster, sum)?.trim().parse()?)
}

fn shell(cluster: &Cluster, script: &str) -> Result<String> {
    cluster.ctl(&["exec", TASK, "--", "sh", "-c", script])
}
