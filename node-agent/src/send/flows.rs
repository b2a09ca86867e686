//! Lists the conntrack entries and the recorded UDP requests that migrate with a task.

use std::net::IpAddr;

use anyhow::Result;
use dray_migration::preflight::diag::peer_addresses;
use dray_network::Flow;
use tokio::task::JoinHandle;

use super::MigrationSource;
use super::task::DumpCandidate;
use crate::machine::spawn_blocking;

/// Lists the frozen task's connections to hosts outside the cluster in the background. Inbound
/// handshakes are dropped instead, so that the client's retry reaches the task's new node.
///
/// The kernel walks its whole conntrack table, which takes milliseconds even if it is empty, so it
/// is asked only if there can be such connections.
pub(super) fn external_flows(
    source: &MigrationSource,
    candidate: &DumpCandidate,
) -> JoinHandle<Result<Vec<Flow>>> {
    let machine = source.machine.clone();
    let task = source.node.task(&candidate.member.instance);
    let init = candidate.spec.init;

    spawn_blocking(move || {
        let task = task?;
        let network = machine.network()?;

        let is_internal = |peer: &IpAddr| {
            peer.is_loopback()
                || matches!(peer, IpAddr::V4(peer) if network.spec().overlay.contains(peer))
        };
        // The task's sockets can rule out external connections, with two exceptions. A client of a
        // published port has a conntrack entry before the task has a socket for it. And a UDP
        // socket may talk to anybody, in which case `peer_addresses` returns `None`.
        let is_published = task.template.ports().any(|port| port.publish.is_some());
        if !is_published
            && let Ok(Some(peers)) = peer_addresses(init)
            && peers.iter().all(is_internal)
        {
            return Ok(Vec::new());
        }

        let floating_ip = task.floating_ip.map(|ip| ip.address);
        let mut flows = network.list_flows_and_drop_handshakes(task.ip, floating_ip)?;
        if task.network.allow_from.is_some() {
            flows.extend(network.list_udp_requests(task.ip)?);
        }
        Ok(flows)
    })
}
