//! The probes of the node's network.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use dray_model::assignment::Assignment;
use dray_model::catalog::Catalog;
use dray_model::spec::{Port, Protocol};
use dray_network::Transport;
use dray_network::encryption::WIREGUARD_PORT;
use ipnet::Ipv4Net;

use crate::machine::Machine;
use crate::rpc::ask_leader_silence;

/// The overlay has failed if this many live peers, or all, don't answer through it. With fewer, the
/// fault could as well be the peers'.
const UNREACHABLE_PEERS_FOR_FAILURE: usize = 3;
/// Stands for the outside if the node has no peers (RFC 5737). No probe leaves the machine.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 77);
/// The resolver is on this machine, so it answers at once or not at all. The rest is a margin for a
/// busy node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks that the overlay network works by pinging peers through it. One peer that answers shows
/// that the fault isn't on this node.
pub(super) async fn check_overlay(machine: &Machine, assignment: &Assignment) -> Result<()> {
    if let Some(instance) = machine.network()?.unplugged_instance().await? {
        anyhow::bail!("{instance} has lost its bridge; migrate or restart the node's tasks");
    }

    let mut unreachable = Vec::new();
    for (name, peer) in &assignment.peers {
        let address = peer.overlay_ip;
        let ping = machine.blocking(move |machine| Ok(machine.network()?.ping(address)?));
        let has_answered = ping.await.unwrap_or(false);
        if has_answered {
            return Ok(());
        }

        // A peer counts only if its agent answers outside the overlay. Otherwise it is just down.
        // Any request would do, so the content of the answer is ignored.
        let is_peer_alive = ask_leader_silence(machine, name, peer).await.is_some();
        if is_peer_alive {
            unreachable.push(name.as_str());
        }
        if unreachable.len() == UNREACHABLE_PEERS_FOR_FAILURE {
            break;
        }
    }

    let network = machine.network()?;
    let port = if network.spec().is_encrypted { WIREGUARD_PORT } else { network.spec().port };
    ensure!(
        unreachable.is_empty(),
        "pings of {} bytes to {} get no answer through the overlay: allow UDP port {port} between \
         the machines, and check that they agree on `encryption`, `[vxlan]` and the MTU",
        network.mtu(),
        unreachable.join(", ")
    );
    Ok(())
}

pub(super) fn check_dns(machine: &Machine) -> Result<()> {
    let resolver = machine.network()?.spec().resolver;
    check_passes(machine, resolver, "drops its tasks' DNS queries")?;

    let connected = TcpStream::connect_timeout(&(resolver, 53).into(), CONNECT_TIMEOUT);
    connected
        .map(drop)
        .with_context(|| format!("nothing serves DNS at {resolver}; see the agent's log"))
}

pub(super) async fn check_forwarding(machine: &Machine, assignment: &Assignment) -> Result<()> {
    let destination = assignment.peers.values().next().map_or(OUTSIDE, |peer| peer.underlay_ip);
    machine
        .blocking(move |machine| {
            check_passes(machine, destination, "doesn't forward its tasks' packets")
        })
        .await
}

fn check_passes(machine: &Machine, destination: Ipv4Addr, symptom: &str) -> Result<()> {
    let network = machine.network()?;
    ensure!(
        !network.is_blocked(destination)?,
        "the machine {symptom}: {}",
        network.firewall_remedy()
    );
    Ok(())
}

pub(super) async fn check_link(machine: &Machine, address: Ipv4Net) -> Result<()> {
    let connected = machine.network()?.connected_addresses().await?;
    let network = address.trunc();
    ensure!(
        connected.iter().any(|own| own.trunc() == network),
        "the machine's link to {network} is down; see `ip address`"
    );
    Ok(())
}

/// Checks that no published port hides a listener. `apply` checks that too, but a listener may
/// start later, or be on a node that joins later.
pub(super) fn check_ports(
    machine: &Machine,
    assignment: &Assignment,
    catalog: &Catalog,
) -> Result<()> {
    let mut ports = catalog.services.values().flat_map(|service| &service.ports);
    if ports.all(|port| port.publish.is_none()) {
        return Ok(());
    }

    // A reserved port isn't forwarded, even if it is published.
    let listeners = &machine.listeners()? - &machine.reserved_ports(&assignment.schedulers);
    for (workload, service) in &catalog.services {
        if let Some(port) = find_hidden(&service.ports, &listeners) {
            anyhow::bail!(
                "workload {workload} publishes port {port}, which hides a process that listens on \
                 it on this machine; see `ss -lntup`, and change the port of either"
            );
        }
    }
    Ok(())
}

/// Returns the first of the published `ports` that has a listener.
fn find_hidden(ports: &[Port], listeners: &BTreeSet<(Transport, u16)>) -> Option<u16> {
    ports.iter().find_map(|port| {
        let transport = match port.protocol {
            Protocol::Tcp => Transport::Tcp,
            Protocol::Udp => Transport::Udp,
        };
        port.publish.filter(|published| listeners.contains(&(transport, *published)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn published_port_hides_listener_of_its_protocol() {
        let listeners = BTreeSet::from([(Transport::Tcp, 80), (Transport::Tcp, 8080)]);
        let hidden = |protocol, publish| {
            find_hidden(&[Port { name: String::new(), port: 80, protocol, publish }], &listeners)
        };

        assert_eq!(hidden(Protocol::Tcp, Some(8080)), Some(8080));
        assert_eq!(hidden(Protocol::Udp, Some(8080)), None);
        assert_eq!(hidden(Protocol::Tcp, Some(8081)), None);
        assert_eq!(hidden(Protocol::Tcp, None), None);
    }
}
