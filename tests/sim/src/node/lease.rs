//! The simulated agent's lease, which limits how long a node may run its tasks without a leader.

use super::{Node, NodeTimer, PeerMessage, number_of};
use crate::fabric::Fabric;
use agent_core::fence;
use dray_model::ids::InstanceId;
use std::collections::BTreeMap;
use std::time::Duration;

/// A pending query that asks all peers when they last had contact with a leader.
#[derive(Debug)]
pub(super) struct LeaderQuery {
    pub(super) number: u64,
    asked_ms: u64,
    pub(super) answers: BTreeMap<u64, Option<Duration>>,
}

impl Node {
    /// Returns the time left on the lease, or 0 if it has expired.
    pub(super) fn remaining_ms(&self, now_ms: u64) -> u64 {
        let Some(sent_ms) = self.agent.sent_ms.max(self.agent.outage_ms) else { return 0 };
        fence::expiry_ms(Duration::from_millis(self.lease_ms), sent_ms)
            .saturating_sub(self.clock.local(now_ms))
    }

    /// Passes the current lease expiry to the shims of all leased tasks.
    pub(super) fn renew_leases(&mut self, now_ms: u64) {
        let end_ms = self.clock.local(now_ms) + self.remaining_ms(now_ms);
        for task in self.assignment.tasks.values().filter(|task| task.on_node_loss.is_leased()) {
            let id = InstanceId { task: task.task.clone(), epoch: task.epoch };
            if let Some(container) = self.kernel.containers.get_mut(&id) {
                container.lease_ms = Some(end_ms);
            }
        }
    }

    /// Once half of the lease has elapsed, asks the peers whether there is a leader.
    pub(super) fn maintain_lease(&mut self, fabric: &mut Fabric) {
        self.after((self.lease_ms / 4).max(500), NodeTimer::Lease, fabric);
        let remaining_ms = self.remaining_ms(fabric.now_ms);
        if remaining_ms == 0 || remaining_ms > self.lease_ms / 2 {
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

    /// Extends the lease if the peers confirm that there is no leader. An expired lease is never extended,
    /// because its tasks may have been reassigned.
    pub(super) fn finish_query(&mut self, number: u64, fabric: &mut Fabric) {
        let Some(question) = self.agent.query.take_if(|question| question.number == number) else {
            return;
        };
        let peers = self.assignment.peers.keys().filter_map(number_of);
        let answers: Vec<Option<Option<Duration>>> =
            peers.map(|peer| question.answers.get(&peer).copied()).collect();
        let outage = fence::is_outage(Duration::from_millis(self.lease_ms), &answers);
        if outage && self.remaining_ms(fabric.now_ms) > 0 {
            fabric.note(|| format!("node-{} extends its lease without a leader", self.id));
            self.agent.outage_ms = Some(question.asked_ms);
            self.renew_leases(fabric.now_ms);
        }
    }
}
