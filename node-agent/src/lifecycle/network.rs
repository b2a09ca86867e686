//! Sets up container networking, and buffers a restored container's packets until it resumes.

use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use anyhow::{Context as _, Result};
use dray_model::floating_ip::FloatingIp;
use dray_model::ids::InstanceId;
use dray_network::{IncomingBuffer, NetNs, OutgoingBuffer, VethSpec};
use dray_runtime::{Container, ProcessHandle};

use crate::machine::{Machine, blocking};

/// The buffered network packets of a container that is restored but not yet resumed.
#[derive(Debug)]
pub(crate) struct PacketBuffers {
    /// Packets that were sent to the container.
    pub(crate) incoming: IncomingBuffer,
    /// Packets that the container has sent.
    pub(crate) outgoing: OutgoingBuffer,
    /// When the migration's source node froze the container, in Unix µs.
    pub(crate) frozen_us: u64,
}

/// Forwards a task's buffered packets to the node that runs it, after its migration to this node
/// was aborted.
pub(crate) async fn return_packets(machine: &Machine, hold: IncomingBuffer) -> Result<()> {
    machine.network()?.release_to_tunnel(hold).await?;
    Ok(())
}

/// Opens a container's init process (PID 1).
pub(crate) async fn init_of(container: &Container) -> Result<ProcessHandle> {
    let container = container.clone();
    blocking(move || container.init()?.context("the container's init process has exited")).await
}

/// Opens the network namespace of a container's init process.
pub(crate) fn netns_of(init: &ProcessHandle) -> Result<OwnedFd> {
    init.open_netns().context("failed to open the container's network namespace")
}

/// Attaches the network namespace of a container's `init` process to the node's bridge and assigns
/// the task's IP. Traffic stays blocked until `unblock_ingress` is called.
pub(crate) async fn connect(
    machine: &Machine,
    id: &InstanceId,
    (ip, floating_ip): (Ipv4Addr, Option<FloatingIp>),
    init: &ProcessHandle,
) -> Result<()> {
    let namespace = NetNs::from(netns_of(init)?);
    let spec = VethSpec {
        instance: &id.to_string(),
        address: ip,
        floating_ip: floating_ip.map(|ip| ip.address),
    };

    dray_network::allow_ping(&namespace, machine.root_id(ip)?)?;
    let created = machine.network()?.ensure_veth(&spec, &namespace).await;
    created.context("failed to create the container's veth pair")
}
