//! Extends the lease of this node's containers while no node of the cluster hears from a leader.

use super::Agent;
use crate::handle::{Message, NodeHandle};
use crate::machine::Machine;
use agent_core::fence;
use dray_linux::clock::boot_ms;
use dray_proto::connect::Whom;
use dray_proto::tls::Peer;
use dray_proto::v1::ContactRequest;
use dray_proto::v1::peer_client::PeerClient;
use futures::future::join_all;
use std::time::Duration;
use tokio::time::timeout;

/// How often the lease is looked at.
const LEASE_CHECK_PAUSE: Duration = Duration::from_millis(200);
/// How long another agent may take to say when it last heard from a leader.
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);

/// Watches the lease as long as the agent runs. When the lease is about to end, it asks the other nodes whether they
/// hear from a leader. If enough of them answer, and none does, the lease is extended.
pub(crate) async fn extend_leases(Agent { machine, node, contact }: Agent) {
    loop {
        tokio::time::sleep(LEASE_CHECK_PAUSE).await;
        let full = contact.full();
        if !fence::is_doubtful(full, contact.remaining()) {
            continue;
        }
        // The lease counts from before the other nodes were asked.
        let now_ms = boot_ms();
        if fence::is_outage(full, &ask(&machine, &node).await) {
            tracing::debug!("extend the lease: no node hears from a leader");
            contact.extend(now_ms);
            node.tell(Message::Renewed).await;
        }
    }
}

/// Asks each other node how long ago it heard from a leader. The outer `None` is a node that didn't answer, the inner
/// one a node that has never heard from one.
async fn ask(machine: &Machine, node: &NodeHandle) -> Vec<Option<Option<Duration>>> {
    let assignment = node.assignment();
    let asked = assignment.peers.iter().map(|(name, peer)| async move {
        let whom = Whom::Exactly(Peer::Node(name.clone()));
        let channel = machine.credentials.channel_to(&peer.peer_address.to_string(), whom).ok()?;
        let mut peer = PeerClient::new(channel);
        let answer = timeout(CONTACT_TIMEOUT, peer.contact(ContactRequest {})).await.ok()?.ok()?;
        Some(answer.into_inner().age_ms.map(Duration::from_millis))
    });
    join_all(asked).await
}
