//! Follows changes of the host. The agent registers again after most of them, and restarts after
//! those that its limits depend on. Containers notice neither.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::sleep;

use crate::handle::NodeHandle;
use crate::machine::{Equipment, HOST_READ_INTERVAL, Machine};
use crate::network::catalog::Catalog;

/// Interval between readings of the equipment. A change must show in two of them, so that the agent
/// doesn't restart in the middle of a package's upgrade.
const EQUIPMENT_READ_INTERVAL: Duration = Duration::from_secs(30);

/// Runs for the lifetime of the agent. Fails when the agent must restart.
pub(crate) async fn run(machine: Machine, node: NodeHandle, catalog: Catalog) -> Result<()> {
    tokio::select! {
        // No arm is cancelled before the agent exits.
        result = follow_facts(&machine, &node) => result,
        result = register_after_upgrade(&machine, &catalog) => result,
        // Nothing would restart the agent of a local cluster.
        result = follow_equipment(&machine, &node), if !machine.config.shares_kernel() => result,
    }
}

async fn follow_facts(machine: &Machine, node: &NodeHandle) -> Result<()> {
    let mut last_failure = None;
    let mut reported = BTreeSet::new();
    loop {
        sleep(HOST_READ_INTERVAL).await;

        let assignment = node.assignment();
        let floating_ips = assignment.owned_and_incoming().filter_map(|task| task.floating_ip);
        let needed: Vec<_> = floating_ips.map(|ip| ip.network).collect();

        let failure = machine.read_host(&needed).await.err().map(|error| format!("{error:#}"));
        if failure != last_failure
            && let Some(failure) = &failure
        {
            tracing::warn!("failed to read the host's network and users: {failure}");
        }
        last_failure = failure;

        reported = report_shared_ids(machine, node, &reported);
    }
}

/// Warns of the tasks that are older than a user with the same IDs, except those `reported` before.
/// Returns the addresses of all such tasks.
fn report_shared_ids(
    machine: &Machine,
    node: &NodeHandle,
    reported: &BTreeSet<Ipv4Addr>,
) -> BTreeSet<Ipv4Addr> {
    let mut sharing = BTreeSet::new();
    for task in node.assignment().tasks.values() {
        let Some(user) = machine.host_user_sharing(task.ip) else { continue };
        if !reported.contains(&task.ip) {
            let message = format!(
                "{user} on {} has IDs of the task's containers, and can act as their users; remove \
                 that entry, or scale the workload to zero and back, which gives its tasks other IDs",
                machine.config.name
            );
            node.warn(Some(&task.task), "SharedUserIDs", message);
        }
        sharing.insert(task.ip);
    }
    sharing
}

/// The schedulers record only what the cluster version allows, so the node registers again when that
/// is raised.
async fn register_after_upgrade(machine: &Machine, catalog: &Catalog) -> Result<()> {
    let mut changes = catalog.watch();
    let mut version = changes.wait_for(|catalog| catalog.index > 0).await?.cluster_version;
    loop {
        let raised =
            changes.wait_for(|catalog| catalog.cluster_version > version).await?.cluster_version;
        version = raised;
        machine.host.send_modify(|_| {});
    }
}

async fn follow_equipment(machine: &Machine, node: &NodeHandle) -> Result<()> {
    let start = read_equipment(machine).await?;
    let mut last_change = None;
    loop {
        sleep(EQUIPMENT_READ_INTERVAL).await;

        let change = read_equipment(machine).await?.changed_since(&start);
        // A restart would abort the node's migrations.
        if let Some(part) = change
            && change == last_change
            && node.assignment().migrations.is_empty()
        {
            bail!("the machine's {part} has changed; the agent must restart");
        }
        last_change = change;
    }
}

async fn read_equipment(machine: &Machine) -> Result<Equipment> {
    machine.blocking(|machine| Ok(Equipment::read(machine))).await
}
