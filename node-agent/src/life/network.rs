//! Connects containers, and keeps the packets for a restored container until it runs.

use crate::machine::Machine;
use anyhow::{Context as _, Result};
use container_network::{Incoming, NetNs, Outgoing, VethSpec};
use container_runtime::{Container, Process};
use dray_model::ids::InstanceId;
use std::net::Ipv4Addr;

/// The packets of a container that has been restored and doesn't run yet.
#[derive(Debug)]
pub(crate) struct Packets {
    /// Packets that were sent to the container.
    pub(crate) incoming: Incoming,
    /// Packets that the container has sent.
    pub(crate) outgoing: Outgoing,
    /// When the source froze the container, in Unix µs.
    pub(crate) frozen_us: u64,
}

/// Sends the packets that were kept for a task to the node that has it, because the task doesn't come here.
pub(crate) async fn give_back(machine: &Machine, hold: Incoming) -> Result<()> {
    machine.network()?.release_to_tunnel(hold).await?;
    Ok(())
}

/// The first process of a container.
pub(crate) async fn init_of(machine: &Machine, container: &Container) -> Result<Process> {
    let container = container.clone();
    machine.blocking(move |_| container.init()?.context("the container's init is gone")).await
}

/// Connects the network namespace of a process, and gives it the task's address. A shield lets no packet through yet.
pub(crate) async fn connect(machine: &Machine, id: &InstanceId, ip: Ipv4Addr, init: &Process) -> Result<()> {
    let namespace = NetNs::from(init.network().context("open its network namespace")?);
    let spec = VethSpec { instance: &id.to_string(), address: ip };
    machine.network()?.ensure_veth(&spec, &namespace).await.context("make its network")
}

/// Lets every user of a container send pings. Without that a container does as well as it can.
pub(crate) async fn let_ping(machine: &Machine, init: Process) {
    let pid = init.pid();
    if let Err(error) = machine.blocking(move |_| Ok(container_network::let_ping(init)?)).await {
        tracing::debug!(pid, "let a container send pings: {error:#}");
    }
}
