//! Extends the lease of this node's containers during a control plane outage, when no node can
//! reach a leader.

use std::time::Duration;

use dray_linux::clock::boot_ms;
use futures::future::join_all;

use super::SessionContext;
use crate::handle::NodeMessage;
use crate::rpc;

/// Interval between checks of how long the node's lease (its right to run containers) has left. A
/// small part of a lease, so that there is time to ask the other nodes.
const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The additional pause once the lease has expired. A default heartbeat interval, so that the other
/// nodes are asked no more often than a leader would be.
const EXPIRED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// While no leader renews the lease, asks the other nodes whether the agent may do so itself.
pub(crate) async fn extend_leases(SessionContext { machine, node, contact, .. }: SessionContext) {
    loop {
        tokio::time::sleep(LEASE_CHECK_INTERVAL).await;
        // An extension counts from before the peers were asked, because their answers say nothing
        // about any later time.
        let asked_ms = boot_ms();
        let lease = contact.current();
        if !lease.needs_peers(asked_ms) {
            continue;
        }

        // Ask each peer for how long it hasn't heard from a leader.
        let assignment = node.assignment();
        let answers = join_all(
            assignment
                .peers
                .iter()
                .map(|(name, peer)| rpc::ask_leader_silence(&machine, name, peer)),
        )
        .await;

        if lease.is_outage(&answers) {
            tracing::debug!("extending lease: no node can reach a leader");
            contact.extend(asked_ms);
            node.send(NodeMessage::LeaseRenewed).await;
        } else if !contact.is_node_lease_valid() {
            // The node's own lease has already expired, so ask less often.
            tokio::time::sleep(EXPIRED_CHECK_INTERVAL).await;
        }
    }
}
