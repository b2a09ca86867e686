//! Lease rules: how long containers may run without contact with a leader.
//!
//! A task that is rescheduled when its node is lost runs under a lease. The leader declares a node
//! lost only after a timeout longer than the lease, counted from the last heartbeat that it
//! acknowledged. The lease is counted from when that heartbeat was *sent*. So the lease always
//! expires, and the container's shim freezes it, before another node may start the task.
//!
//! When all schedulers are down, nothing can be rescheduled, and containers must keep running. An
//! agent without a leader therefore asks the other agents for how long they have heard from none.
//! If that is long enough for more than half of all nodes, itself included, it renews its own
//! lease. A leader needs half of the nodes to declare one lost, so at least one of them is in that
//! majority:
//!
//! - **No loss is about to be declared**, because that takes 1.25 leases of unbroken contact.
//! - **None has been declared since the last renewal.** That would have been at least 1.25 leases
//!   after it, with nodes that had heard the leader within 0.75 leases: half a lease after the
//!   renewal, or later.
//!
//! The second point also holds for a lease that has expired, so its tasks are thawed.

use serde::{Deserialize, Serialize};

/// A node's lease. Times are milliseconds on its monotonic clock. It survives a restart of the
/// agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLease {
    pub duration_ms: u64,
    /// When the lease began. `None` if the node has had none, and so can't renew it itself.
    pub renewed_ms: Option<u64>,
    /// The node hasn't heard from a leader after this time.
    pub heard_ms: u64,
}

/// A peer's [`NodeLease::silence_ms`], and when this node received it.
#[derive(Debug, Clone, Copy)]
pub struct PeerSilence {
    pub silence_ms: u64,
    pub received_ms: u64,
}

impl NodeLease {
    /// Returns when the lease of a task expires, which may ask for a longer one than the node's.
    pub fn expiry_ms(&self, task_lease_ms: u64) -> u64 {
        self.renewed_ms
            .map_or(0, |renewed_ms| renewed_ms.saturating_add(self.duration_ms.max(task_lease_ms)))
    }

    /// Restarts the lease: when a heartbeat was sent, or when the peers were asked.
    pub fn renew(&mut self, at_ms: u64) {
        self.renewed_ms = self.renewed_ms.max(Some(at_ms));
    }

    pub fn silence_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.heard_ms)
    }

    /// Whether to ask the peers. Renewing often leaves most of the lease for a second fault.
    pub fn needs_peers(&self, now_ms: u64) -> bool {
        let is_due =
            self.renewed_ms.is_some_and(|renewed_ms| now_ms >= renewed_ms + self.duration_ms / 10);
        is_due && self.silence_ms(now_ms) >= self.duration_ms / 2
    }

    /// Whether the peers' answers prove that the node isn't lost. `None` stands for a peer that
    /// didn't respond.
    pub fn is_outage(&self, answers: &[Option<PeerSilence>]) -> bool {
        let Some(renewed_ms) = self.renewed_ms else { return false };
        let is_long = |answer: &&PeerSilence| {
            // A tenth of the age and of the lease allows for clocks that run at different speeds.
            let age_ms = answer.received_ms.saturating_sub(renewed_ms);
            let since_possible_loss_ms =
                (age_ms + age_ms / 10).saturating_sub(self.duration_ms * 2 / 5);
            answer.silence_ms >= since_possible_loss_ms.max(self.duration_ms / 4 * 3)
        };

        let silent = answers.iter().flatten().filter(is_long).count();
        2 * (silent + 1) > answers.len() + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: NodeLease =
        NodeLease { duration_ms: 10_000, renewed_ms: Some(100_000), heard_ms: 0 };

    #[test]
    fn task_can_only_lengthen_its_lease() {
        assert_eq!([0, 5_000, 60_000].map(|ms| LEASE.expiry_ms(ms)), [110_000, 110_000, 160_000]);
        assert_eq!(NodeLease::default().expiry_ms(60_000), 0);
    }

    #[test]
    fn outage_needs_a_majority_that_has_been_silent_long_enough() {
        for (case, silences, received_ms, expected) in [
            ("alone", &[][..], 108_000, true),
            ("two of three", &[Some(8_000), None], 108_000, true),
            ("two of four", &[Some(8_000), None, None], 108_000, false),
            ("cut off", &[None, None], 108_000, false),
            ("the others have a leader", &[Some(900), Some(7_000)], 108_000, false),
            ("expired during an outage", &[Some(90_000), None], 160_000, true),
            ("expired before the outage", &[Some(50_000), Some(50_000)], 160_000, false),
        ] {
            let answer = |silence_ms| PeerSilence { silence_ms, received_ms };
            let answers: Vec<_> = silences.iter().map(|silence| silence.map(answer)).collect();
            assert_eq!(LEASE.is_outage(&answers), expected, "{case}");
        }

        assert!(!NodeLease::default().is_outage(&[]));
    }
}
