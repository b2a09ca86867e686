//! Follows changes of the host. The agent registers again after most of them, and restarts after
//! those that its limits depend on. Containers notice neither.

use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::sleep;

use crate::handle::NodeHandle;
use crate::machine::{Equipment, HOST_READ_INTERVAL, Machine};

/// Interval between readings of the equipment. A change must show in two of them, so that the agent
/// doesn't restart in the middle of a package's upgrade.
const EQUIPMENT_READ_INTERVAL: Duration = Duration::from_secs(30);

/// Runs for the lifetime of the agent. Fails when the agent must restart.
pub(crate) async fn run(machine: Machine, node: NodeHandle) -> Result<()> {
    tokio::select! {
        // Neither arm is cancelled before the agent exits.
        result = follow_facts(&machine, &node) => result,
        // Nothing would restart the agent of a local cluster.
        result = follow_equipment(&machine, &node), if !machine.config.shares_kernel() => result,
    }
}

async fn follow_facts(machine: &Machine, node: &NodeHandle) -> Result<()> {
    let mut last_failure = None;
    loop {
        sleep(HOST_READ_INTERVAL).await;

        let assignment = node.assignment();
        let floating_ips = assignment.owned_and_incoming().filter_map(|task| task.floating_ip);
        let needed: Vec<_> = floating_ips.map(|ip| ip.network).collect();

        let failure = machine.read_host(&needed).await.err().map(|error| format!("{error:#}"));
        if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::warn!("failed to read the host's network: {failure}");
        }
        last_failure = failure;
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
