//! The simulated agent's lease, which limits how long a node may run its tasks without a leader.

use std::collections::BTreeMap;

use dray_agent_core::fence::PeerSilence;
use dray_model::ids::InstanceId;

use super::Node;
use crate::events::NodeTimer;
use crate::fabric::Fabric;
use crate::messages::PeerMessage;
use crate::names::number_of;

/// A pending query that asks all peers when they last had contact with a leader.
#[derive(Debug)]
pub(super) struct LeaderQuery {
    pub(super) number: u64,
    asked_ms: u64,
    pub(super) answers: BTreeMap<u64, PeerSilence>,
}

impl Node {
    /// Whether the lease is recent enough that the node can prove an outage that begins now.
    pub(crate) fn is_in_contact(&self, now_ms: u64) -> bool {
        let age_ms_max = self.lease.duration_ms / 4;
        self.lease
            .renewed_ms
            .is_some_and(|renewed_ms| self.clock.local(now_ms) < renewed_ms + age_ms_max)
    }

    /// Passes the current lease expiry to the shims of all leased tasks.
    pub(super) fn renew_leases(&mut self) {
        for task in self.assignment.tasks.values().filter(|task| task.on_node_loss.is_leased()) {
            let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
            if let Some(container) = self.kernel.containers.get_mut(&id) {
                container.lease_ms = Some(self.lease.expiry_ms(task.lease_ms));
            }
        }
    }

    /// Without a leader of its own, asks the peers whether there is a leader.
    pub(super) fn maintain_lease(&mut self, fabric: &mut Fabric) {
        self.after(600, NodeTimer::Lease, fabric);
        if !self.lease.needs_peers(self.clock.local(fabric.now_ms)) {
            return;
        }

        self.agent.queries += 1;
        let number = self.agent.queries;
        let asked_ms = self.clock.local(fabric.now_ms);
        self.agent.query = Some(LeaderQuery { number, asked_ms, answers: BTreeMap::new() });
        for peer in self.assignment.peers.keys().filter_map(number_of) {
            self.send_to_peer(peer, PeerMessage::LeaderQuery { query: number }, fabric);
        }

        self.after(500, NodeTimer::QueryDeadline(number), fabric);
    }

    /// Extends the lease if the peers confirm that there is no leader.
    pub(super) fn finish_query(&mut self, number: u64, fabric: &mut Fabric) {
        let Some(question) = self.agent.query.take_if(|question| question.number == number) else {
            return;
        };

        let peers = self.assignment.peers.keys().filter_map(number_of);
        let answers: Vec<_> = peers.map(|peer| question.answers.get(&peer).copied()).collect();
        if self.lease.is_outage(&answers) {
            fabric.note(|| format!("node-{} extends its lease without a leader", self.id));
            self.lease.renew(question.asked_ms);
            self.renew_leases();
        }
    }
}
