//! Rolling reboot demo: every node reboots in turn, and no client notices.

use anyhow::Result;
use dray_e2e::cluster::{Cluster, repository};
use dray_e2e::promise::{self, Load};

/// Returns the summary.
pub(crate) fn run(cluster: &Cluster, log: &dyn Fn(&str)) -> Result<String> {
    cluster.import("postgres")?;
    cluster.import("python")?;
    // Without this image, the nodes pull Caddy's own.
    if repository().join("target/images/caddy.tar").exists() {
        cluster.import("caddy")?;
    }

    log("clusterctl ingress enable; starting a web shop, PostgreSQL, pgbench and a task that \
         calls an outside server");
    let load = Load { websockets: 100, transactions_per_second: 100, is_emulated: false };
    let report = promise::check(cluster, load, || {
        log(
            "clusterctl cluster reboot (simulated: a node loses its processes, mounts and network \
             state)",
        );
        println!("\n{}", cluster.ctl(&["cluster", "reboot", "--timeout", "10m"])?);
        Ok(())
    })?;

    Ok(format!("- Rolling reboot: every node was drained and rebooted.\n  {report}"))
}
