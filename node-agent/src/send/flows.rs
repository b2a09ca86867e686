//! Lists the conntrack entries that migrate with a task.

use std::net::IpAddr;

use anyhow::Result;
use dray_migration::preflight::diag::peer_addresses;
use dray_network::Flow;
use tokio::task::JoinHandle;

use super::MigrationSource;
use super::task::DumpCandidate;
use crate::machine::spawn_blocking;

/// Lists the frozen task's connections to hosts outside the cluster in the background. The kernel
/// walks its whole conntrack table, which takes milliseconds even if it is empty, so it is asked
/// only if there can be any.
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

        // A client of a published port has a conntrack entry before the task has a socket for it,
        // so the sockets prove nothing then.
        let is_published = task.template.ports().any(|port| port.publish.is_some());
        let is_internal = |peer: &IpAddr| {
            peer.is_loopback()
                || matches!(peer, IpAddr::V4(peer) if network.spec().overlay.contains(peer))
        };
        // `peer_addresses` is `None` if the task has a UDP socket, which may talk to anybody.
        if !is_published
            && matches!(peer_addresses(init), Ok(Some(peers)) if peers.iter().all(is_internal))
        {
            return Ok(Vec::new());
        }
        Ok(network.flows(task.ip, task.floating_ip.map(|ip| ip.address))?)
    })
}
