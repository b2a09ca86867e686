//! Rolling upgrade test: upgrades one VM at a time to a simulated next release, following
//! `docs/stability.md`, while a task with a connected client migrates between agents of one
//! release.

use anyhow::{Context, Result, ensure};
use dray_e2e::wait;

use crate::cluster::{LONG_TIMEOUT, VmCluster};
use crate::counter::GuestCounter;
use crate::payload::MOUNT;
use crate::steps::{TASK, VmTestEnv, client_summary, migration_summary, redis_address};

/// The task's migration targets after each VM's upgrade: between the old agents, between the new
/// ones once its own is upgraded, and then to the last.
const TARGETS_AFTER_UPGRADE: [&[&str]; 3] =
    [&["machine-3", "machine-2"], &["machine-1"], &["machine-3"]];

pub(crate) fn upgrades(lab: &mut VmTestEnv) -> Result<String> {
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let counter = GuestCounter::start(cluster.guest(3)?, redis_address(task.ip))?;
    let mut moves = Vec::from_iter(migrate_to(cluster, "machine-2")?);
    for (machine, way) in (1..).zip(TARGETS_AFTER_UPGRADE) {
        let (name, value) = dray_e2e::cluster::SIMULATE_NEXT;
        for service in ["dray-scheduler", "dray-node-agent"] {
            let drop_in = format!("/etc/systemd/system/{service}.service.d/next-release.conf");
            cluster
                .guest(machine)?
                .put(&drop_in, format!("[Service]\nEnvironment={name}={value}\n").as_bytes())?;
        }

        // dpkg treats a reinstallation as an upgrade.
        cluster.guest(machine)?.run(&format!("dpkg -i {MOUNT}/packages/*.deb"), LONG_TIMEOUT)?;
        cluster.await_nodes(3)?;
        for target in way {
            moves.extend(migrate_to(cluster, target).with_context(|| {
                format!("migration failed with {machine} of 3 machines upgraded")
            })?);
        }
    }

    await_cluster_version(cluster)?;
    Ok(format!("{}; {}", moves.join("; "), client_summary(&counter.stop()?)))
}

/// Migrates the task to `target` unless it is already there.
fn migrate_to(cluster: &VmCluster, target: &str) -> Result<Option<String>> {
    let before = cluster.await_running(TASK, None)?;
    if before.node == target {
        return Ok(None);
    }

    let migration = cluster.migrate(TASK, target)?;
    let after = cluster.await_running(TASK, Some(target))?;
    ensure!(after.restarts == before.restarts, "task was restarted by the migration");

    Ok(Some(migration_summary(&migration)))
}

/// Waits for the cluster version to increase, which happens once all VMs are upgraded.
fn await_cluster_version(cluster: &VmCluster) -> Result<()> {
    wait::until_ok("the cluster version to increase", LONG_TIMEOUT, || {
        let status = cluster.ctl("cluster status -o json")?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        ensure!(status["clusterVersion"] == 3, "{status}");
        Ok(())
    })
}
