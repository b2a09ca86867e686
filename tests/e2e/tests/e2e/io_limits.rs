//! Block I/O limits of volumes.

use anyhow::{Context, Result, ensure};
use dray_e2e::cluster::{Cluster, Size, with};
use dray_e2e::faults::{Action, Point};
use dray_e2e::wait;
use std::time::{Duration, Instant};

const MANIFEST: &str = "
apiVersion: dray/v1
kind: Workload
metadata: { name: slow }
spec:
  kind: service
  template:
    stopGrace: 0s
    containers:
      - name: main
        image: busybox:1
        command: [sleep, '9999']
        limits: { io: { writeBps: 1Mi } }
        volumes: [{ name: a, mountPath: /a, size: 32Mi }, { name: b, mountPath: /b, size: 32Mi }]
";

/// A slow machine can only make this pass, so the lower bound is safe in a test.
fn is_limited(cluster: &Cluster, volume: &str) -> Result<()> {
    let output = format!("of={volume}/file");
    wait::settled("exec", Duration::from_secs(60), || cluster.ctl(&["exec", "slow-0", "true"]).map(drop))?;
    let began = Instant::now();
    cluster.ctl(&[
        "exec",
        "slow-0",
        "--",
        "dd",
        "if=/dev/zero",
        &output,
        "bs=64k",
        "count=32",
        "oflag=direct",
    ])?;
    ensure!(began.elapsed() > Duration::from_millis(1500), "2 MiB took only {:?}", began.elapsed());
    Ok(())
}

#[test]
fn limits_hold_after_committed_and_aborted_migrations() -> Result<()> {
    with("io", Size { schedulers: 1, nodes: 2 }, |cluster| {
        cluster.import("busybox")?;
        cluster.apply(MANIFEST)?;
        let source = cluster.running("slow-0")?.node;
        let target = cluster.node_names().into_iter().find(|node| *node != source).context("one node")?;
        is_limited(cluster, "/a")?;
        let failure = cluster.failpoint(&source, Point::SourceFrozen, Action::Fail)?;
        ensure!(cluster.migration_over(&cluster.migrate("slow-0", &target)?)?.phase == "aborted");
        drop(failure);
        is_limited(cluster, "/a")?;
        cluster.moved("slow-0", &target)?;
        is_limited(cluster, "/b")?;
        cluster.ctl(&["delete", "workload", "slow"]).map(drop)
    })
}
