//! Decides when a newly elected Raft leader may start sending assignments (the tasks to run) to
//! node agents.
//!
//! Schedulers restored from an old backup can't detect that on their own. Their Raft log assigns
//! migrated tasks to their former nodes and lacks newer tasks, so following it would run some tasks
//! twice and stop others. Only the agents can detect it: each reports the latest log position it
//! has acted on. After an outage, the leader waits for these reports (the *roll call*). If one is
//! ahead of the log, it blocks all changes until an operator intervenes (the *hold*).
//!
//! ```text
//! elected --after an outage--> roll call --all ready nodes answered, or a lease has passed--> open
//!    |                             |                                                          ^ |
//!    '--------after a failover-----|----------------------------------------------------------' |
//!                                  '--a node is ahead of the log--> on hold <-------------------'
//! ```
//!
//! During a roll call or a hold, the leader plans nothing, sends no assignments and renews no
//! leases. Agents see this as an outage of all schedulers, which doesn't affect containers. The
//! hold is replicated in the log; the roll call is only in the leader's memory.
//!
//! A restore or a recovery starts on hold. Agents report their assignments to a cluster on hold,
//! which adopts them when an operator resumes it (`apply/adoption.rs`).

use std::collections::BTreeSet;

use dray_model::{LogPosition, NodeName};

use crate::state::State;

/// Decides whether a Raft leader may serve agents, or must first check that its log is not older
/// than what they have acted on. Times are milliseconds on the scheduler's monotonic clock.
#[derive(Debug, Clone)]
pub struct Admission {
    lease_ms: u64,
    /// Start and end of the latest period in which this scheduler process knew of a Raft leader,
    /// ignoring short gaps.
    leader_known_ms: Option<(u64, u64)>,
    /// Whether this scheduler's Raft log is known to be the one that agents have been following,
    /// and not an old backup.
    is_trusted: bool,
    roll_call: RollCall,
}

#[derive(Debug, Clone, Default)]
struct RollCall {
    term: u64,
    responded: BTreeSet<NodeName>,
    is_over: bool,
}

impl Admission {
    /// Creates the admission state of a newly started scheduler, which can't yet rule out that its
    /// Raft log was restored from an old backup.
    pub fn new(lease_ms: u64) -> Admission {
        Admission {
            lease_ms,
            leader_known_ms: None,
            is_trusted: false,
            roll_call: RollCall::default(),
        }
    }

    /// Records whether this scheduler knows of a Raft leader (possibly itself). Call several times
    /// per lease duration, on followers too.
    pub fn observe(&mut self, state: &State, has_leader: bool, now_ms: u64) {
        // A gap of up to half a lease is too short for a restore from backup.
        if let Some((_, until_ms)) = self.leader_known_ms
            && now_ms - until_ms > self.lease_ms / 2
        {
            self.leader_known_ms = None;
            self.is_trusted = false;
        }

        if has_leader {
            let since_ms = self.leader_known_ms.map_or(now_ms, |(since_ms, _)| since_ms);
            self.leader_known_ms = Some((since_ms, now_ms));
            self.is_trusted |= now_ms - since_ms >= self.lease_ms;
        }

        // A process that starts without data can't have an old backup.
        self.is_trusted |= state.identity().cluster().is_none();
    }

    /// Whether a node that is ahead of the log is to put the cluster on hold, or be added to the
    /// hold.
    ///
    /// A node that has reported its position to the leader of this term (the roll call) can't
    /// legitimately be ahead of it, so a malicious node can't halt the cluster repeatedly. The
    /// exception is a node that has followed the schedulers of an earlier generation since.
    pub fn may_hold(
        &mut self,
        state: &State,
        term: u64,
        node: &NodeName,
        seen: &LogPosition,
    ) -> bool {
        let identity = state.identity();
        let is_new = match identity.hold() {
            Some(hold) => !hold.nodes.contains_key(node),
            None => seen.generation < identity.generation(),
        };
        is_new || !self.roll_call_of(term).responded.contains(node)
    }

    /// Records that a node has reported its Raft log position to the new leader. Call once the log
    /// contains either that position, or the cluster hold (a stop of all changes) that the node
    /// caused by being ahead.
    pub fn record_response(&mut self, term: u64, node: &NodeName) {
        self.roll_call_of(term).responded.insert(node.clone());
    }

    /// Whether the leader of this Raft term may plan and serve agents: it no longer waits for the
    /// nodes' log positions, and the cluster is not on hold.
    pub fn is_open(&mut self, state: &State, term: u64) -> bool {
        let is_trusted = self.is_trusted;
        let roll_call = self.roll_call_of(term);
        let mut ready = state.ready_nodes();
        if !roll_call.is_over
            && (is_trusted || ready.all(|node| roll_call.responded.contains(&node.name)))
        {
            roll_call.is_over = true;
            self.is_trusted = true;
        }
        self.roll_call.is_over && state.identity().hold().is_none()
    }

    fn roll_call_of(&mut self, term: u64) -> &mut RollCall {
        if self.roll_call.term < term {
            self.roll_call = RollCall { term, ..RollCall::default() };
        }
        &mut self.roll_call
    }
}

#[cfg(test)]
mod tests {
    use dray_model::ClusterId;

    use super::*;
    use crate::state::ClusterIdentity;
    use crate::testing::cluster;

    const LEASE_MS: u64 = 1_000;

    fn two_nodes() -> State {
        let mut state = cluster(2);
        *state.identity_mut() = ClusterIdentity::new(ClusterId(1));
        state
    }

    fn observe(admission: &mut Admission, has_leader: bool, times_ms: std::ops::Range<u64>) {
        let state = two_nodes();
        for now_ms in times_ms.step_by(100) {
            admission.observe(&state, has_leader, now_ms);
        }
    }

    #[test]
    fn roll_call_waits_for_all_ready_nodes() {
        let state = two_nodes();
        let mut admission = Admission::new(LEASE_MS);
        observe(&mut admission, true, 0..200);
        admission.record_response(2, &"node-1".parse().unwrap());
        admission.record_response(3, &"node-2".parse().unwrap());
        assert!(!admission.is_open(&state, 3), "node-1 responded in an earlier term");
        admission.record_response(3, &"node-1".parse().unwrap());
        assert!(admission.is_open(&state, 3));
    }

    #[test]
    fn roll_call_expires_and_is_skipped_on_failover() {
        let state = two_nodes();
        let mut admission = Admission::new(LEASE_MS);
        observe(&mut admission, true, 0..1_000);
        assert!(!admission.is_open(&state, 2));
        observe(&mut admission, true, 1_000..1_100);
        assert!(admission.is_open(&state, 2));
        observe(&mut admission, false, 1_100..1_500);
        observe(&mut admission, true, 1_500..1_600);
        assert!(admission.is_open(&state, 3), "a short gap");
        observe(&mut admission, false, 1_600..2_200);
        observe(&mut admission, true, 2_200..2_300);

        assert!(!admission.is_open(&state, 4), "a long gap");
    }
}
