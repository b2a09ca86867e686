//! Read-only volume mounts.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::manifest::{COUNT, hurried, shell};

#[test]
fn a_read_only_volume_stays_read_only_after_a_migration() -> Result<()> {
    with("read-only", Size { schedulers: 1, nodes: 2 }, |cluster| {
        cluster.import("busybox")?;
        let manifest = |read_only: bool| {
            let volume =
                format!("volumes: [{{ name: data, mountPath: /data, size: 16Mi, readOnly: {read_only} }}]");
            hurried(&shell("site", 1, COUNT)).replace("command:", &format!("{volume}\n        command:"))
        };
        cluster.apply(&manifest(false))?;
        cluster.running("site-0")?;
        cluster.ctl(&["exec", "site-0", "--", "sh", "-c", "echo kept >/data/file"])?;
        cluster.ctl_with(&["apply", "-f", "-", "--wait"], manifest(true).as_bytes())?;
        is_read_only(cluster)?;
        let home = cluster.running("site-0")?.node;
        cluster.moved(
            "site-0",
            &cluster.node_names().into_iter().find(|node| *node != home).context("nodes")?,
        )?;
        is_read_only(cluster).context("after the migration")
    })
}

fn is_read_only(cluster: &Cluster) -> Result<()> {
    let said =
        cluster.ctl(&["exec", "site-0", "--", "sh", "-c", "(echo lost >/data/file) 2>&1; cat /data/file"])?;
    ensure!(said.contains("Read-only file system") && said.ends_with("kept\n"), "{said}");
    Ok(())
}
