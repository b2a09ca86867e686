//! Membership changes in Raft. A change is an ordinary command in a configuration entry. Once the
//! state machine has applied or refused it, Raft's configuration is made to match the state.

use raft::prelude::{ConfChange, ConfChangeType, ConfState};
use raft::{ProgressState, StateRole};

use super::{FatalError, RaftReplica, SubmitError};
use crate::command::{Command, Op};
use crate::membership::{Members, MembershipChange};

/// A learner is promoted once it lacks at most this many committed entries. A judgment: under
/// steady writes a learner always lacks a few, but a voter that lacks many may delay commits.
const PROMOTION_LAG_MAX: u64 = 100;

pub(super) fn conf_state(members: &Members) -> ConfState {
    ConfState::from((members.voters(), members.learners()))
}

/// Returns the change that gives Raft the role that member `id` has in `members`.
pub(super) fn conf_change(members: &Members, id: u64) -> ConfChange {
    let mut change = ConfChange { node_id: id, ..ConfChange::default() };
    change.set_change_type(match members.current().get(&id) {
        Some(member) if member.is_voter => ConfChangeType::AddNode,
        Some(_) => ConfChangeType::AddLearnerNode,
        None => ConfChangeType::RemoveNode,
    });
    change
}

impl RaftReplica {
    /// Checks that the leader can propose `change` now. A leader that is to be removed hands over
    /// its leadership instead, so that the cluster doesn't wait for an election timeout.
    pub(super) fn prepare_change(&mut self, change: &MembershipChange) -> Result<(), SubmitError> {
        if self.raw.raft.has_pending_conf() {
            return Err(SubmitError::NotReady);
        }

        let MembershipChange::Remove { id: removed, unavailable } = change else { return Ok(()) };
        // An invalid change may be proposed, because the state machine refuses it with the reason.
        let Ok(remaining) = self.state.members().with(change) else { return Ok(()) };

        // Refuse a removal after which the reachable voters wouldn't be a quorum. The requester
        // lists the voters that it finds `unavailable`, but it may reach some that the leader
        // doesn't. So a voter also counts only if the leader is replicating to it.
        let reachable_voters: Vec<u64> = remaining
            .voters()
            .filter(|id| !unavailable.contains(id) && self.replicated_index(*id).is_some())
            .collect();
        if 2 * reachable_voters.len() <= remaining.voters().count() {
            return Err(SubmitError::NotReady);
        }

        if *removed == self.id()
            && let Some(successor) =
                reachable_voters.into_iter().max_by_key(|id| self.replicated_index(*id))
        {
            // The requester must try again with the new leader.
            self.transfer_leader(successor);
            return Err(SubmitError::NotReady);
        }

        Ok(())
    }

    /// Returns how far a member's log matches the leader's, if the leader streams entries to it.
    fn replicated_index(&self, id: u64) -> Option<u64> {
        let progress = self.raw.raft.prs().get(id)?;
        if progress.state == ProgressState::Replicate { Some(progress.matched) } else { None }
    }

    /// On the leader, proposes to promote a learner that has caught up. A promotion can't lose the
    /// quorum, because the new voter is available.
    pub(super) fn promote_learner(&mut self) {
        let learner = self.state.members().learners().find(|id| self.has_caught_up(*id));

        if let Some(id) = learner {
            let op = Op::ChangeMembership(MembershipChange::Promote { id });
            // The next tick tries again.
            drop(self.append(&Command::new(self.state.clock_ms(), op)));
        }
    }

    fn has_caught_up(&self, id: u64) -> bool {
        let raft = &self.raw.raft;
        let Some(progress) = raft.prs().get(id) else { return false };

        progress.state == ProgressState::Replicate
            && progress.recent_active
            && progress.matched + PROMOTION_LAG_MAX >= raft.raft_log.committed
    }

    /// Passes applied membership changes to Raft. Returns whether there were any.
    pub(super) fn apply_conf_changes(&mut self) -> Result<bool, FatalError> {
        let changes = std::mem::take(&mut self.conf_changes);
        for change in &changes {
            self.raw.apply_conf_change(change).map_err(FatalError::Membership)?;
        }

        // A scheduler can be elected while its own removal is in the log. raft-rs would let it
        // remain the leader.
        if self.raw.raft.state == StateRole::Leader && !self.raw.raft.promotable() {
            self.raw.raft.become_follower(self.term(), raft::INVALID_ID);
        }

        Ok(!changes.is_empty())
    }
}
