//! One machine after the other is upgraded to a simulated next release of Dray, as `docs/install.md` says, while
//! a client talks to a task that moves between old and new agents.

use crate::cluster::{Cluster, PATIENT};
use crate::counter::Counter;
use crate::payload::MOUNT;
use crate::steps::{Lab, TASK, figures, seen, service};
use anyhow::{Context, Result, ensure};
use dray_e2e::wait;

/// Where the task goes after each machine's upgrade: to a new agent and back to an old one, to the next new one, and to the
/// last.
const WAYS: [&[&str]; 3] = [&["machine-1", "machine-3"], &["machine-2"], &["machine-3"]];

pub(crate) fn upgrades(lab: &mut Lab) -> Result<String> {
    let cluster = &lab.cluster;
    let task = cluster.await_running(TASK, None)?;
    let counter = Counter::start(cluster.guest(3)?, service(task.ip))?;
    let mut moves = Vec::new();
    for (machine, way) in (1..).zip(WAYS) {
        let (name, value) = dray_e2e::cluster::SIMULATE_NEXT;
        for service in ["dray-scheduler", "dray-node-agent"] {
            let drop_in = format!("/etc/systemd/system/{service}.service.d/next-release.conf");
            cluster
                .guest(machine)?
                .put(&drop_in, format!("[Service]\nEnvironment={name}={value}\n").as_bytes())?;
        }
        let install = format!("{MOUNT}/deploy/install.sh --from {MOUNT}/bin --no-setup");
        cluster.guest(machine)?.run(&install, PATIENT)?;
        cluster.await_nodes(3)?;
        for target in way {
            moves.extend(
                go(cluster, target).with_context(|| format!("{machine} of 3 machines are upgraded"))?,
            );
        }
    }
    await_level(cluster)?;
    Ok(format!("{}; {}", moves.join("; "), seen(&counter.stop()?)))
}

/// Moves the task, unless it is there.
fn go(cluster: &Cluster, target: &str) -> Result<Option<String>> {
    let before = cluster.await_running(TASK, None)?;
    if before.node == target {
        return Ok(None);
    }
    let migration = cluster.migrate(TASK, target)?;
    let after = cluster.await_running(TASK, Some(target))?;
    ensure!(after.restarts == before.restarts, "it was started anew");
    Ok(Some(figures(&migration)))
}

/// The cluster goes by the next release's rules once all machines have it.
fn await_level(cluster: &Cluster) -> Result<()> {
    wait::settled("the cluster's level to rise", PATIENT, || {
        let status = cluster.ctl("cluster status -o json")?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        ensure!(status["level"] == 2, "{status}");
        Ok(())
    })
}
