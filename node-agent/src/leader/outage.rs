//! Extends the lease of this node's containers during a control plane outage, when no node can reach a
//! leader.

use super::SessionContext;
use crate::handle::{NodeHandle, NodeMessage};
use crate::machine::Machine;
use crate::rpc;
use agent_core::fence;
use dray_linux::clock::boot_ms;
use dray_proto::internal::ContactRequest;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;

/// Interval between checks of how long the node's lease (its right to run containers) has left.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for querying another agent about its last leader contact.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);

/// Monitors the lease for the lifetime of the agent. When the lease is about to expire, queries the other
/// nodes, and extends the lease if enough of them respond and none has recent leader contact.
pub(crate) async fn extend_leases(SessionContext { machine, node, contact, .. }: SessionContext) {
    loop {
        tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
        let full = contact.lease_duration();
        if !fence::is_expiring(full, contact.remaining()) {
            continue;
        }
        // The extended lease starts before the other nodes were queried.
        let now_ms = boot_ms();
        if fence::is_outage(full, &query_peers(&machine, &node).await) {
            tracing::debug!("extending lease: no node can reach a leader");
            contact.extend(now_ms);
            node.send(NodeMessage::LeaseRenewed).await;
        }
    }
}

/// Asks each peer node for the time since its last contact with a leader. `None` means that the node didn't
/// respond, `Some(None)` that it has never reached a leader.
async fn query_peers(machine: &Machine, node: &NodeHandle) -> Vec<Option<Option<Duration>>> {
    let assignment = node.assignment();
    let asked = assignment.peers.iter().map(|(name, peer)| async move {
        let mut peer = rpc::peer_client(machine, name, peer.peer_address).ok()?;
        let answer = timeout(CONTACT_TIMEOUT, peer.contact(ContactRequest {})).await.ok()?.ok()?;
        Some(answer.into_inner().age_ms.map(Duration::from_millis))
    });
    join_all(asked).await
}
