//! Each task's fencing epoch (a token that changes whenever a node gets the right to run the task),
//! and the node loss policy under which the task was assigned.
//!
//! An epoch that was assigned to or reserved for a node identifies the task's instance on that
//! node. It must never be reused, not even for a later task of the same name. Whether a lost node's
//! task may start elsewhere depends on the policy that *that node* received: under a policy without
//! a lease, the node never freezes the task and may still be running it.
//!
//! A task's owner is a pair of node and epoch. It changes only when an unowned task is placed
//! (`apply/tasks.rs`) or a migration commits (`apply/migration_progress.rs`), so at most one node
//! runs the task.

use dray_model::ids::{Epoch, TaskId};
use dray_model::spec::NodeLossPolicy;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::edit_all;

/// The terms under which a node was given a task: the task's fencing epoch (fencing token) and its
/// node loss policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrant {
    /// The highest fencing epoch ever assigned to the task, or reserved for it by a migration.
    pub highest: Epoch,
    /// The node loss policy sent to the task's current node. With `Restart` or `Restore`, the task
    /// runs under a lease: the node freezes it when the lease expires.
    pub on_node_loss: NodeLossPolicy,
    /// The longest lease that the node may have been sent.
    pub lease_ms: u64,
}

/// The fencing epochs and node loss policies of all tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrants {
    tasks: OrdMap<TaskId, EpochGrant>,
    /// The highest fencing epoch of any deleted task. New tasks start above it, so that a reused
    /// task name never repeats an epoch.
    floor: Epoch,
}

impl EpochGrants {
    /// Returns a task's highest fencing epoch and its node loss policy, or `None` if the task was
    /// never placed.
    pub fn get(&self, task: &TaskId) -> Option<EpochGrant> {
        self.tasks.get(task).copied()
    }

    /// Returns the node loss policy that the task's current node follows.
    pub fn on_node_loss(&self, task: &TaskId) -> NodeLossPolicy {
        self.get(task).map(|grant| grant.on_node_loss).unwrap_or(NodeLossPolicy::Restart)
    }

    /// Returns the lease under which the task's current node runs it.
    pub fn lease_ms(&self, task: &TaskId) -> u64 {
        self.get(task).map_or(0, |grant| grant.lease_ms)
    }

    /// Lengthens a task's lease, and returns whether it was shorter. A lease that a node holds
    /// can't be shortened.
    pub(super) fn lengthen(&mut self, task: &TaskId, lease_ms: u64) -> bool {
        let Some(grant) = self.get(task).filter(|grant| grant.lease_ms < lease_ms) else {
            return false;
        };
        self.tasks.insert(task.clone(), EpochGrant { lease_ms, ..grant });
        true
    }

    /// Returns the next unused fencing epoch for a task.
    pub fn next(&self, task: &TaskId) -> Epoch {
        self.get(task).map_or(self.floor, |grant| grant.highest).next()
    }

    /// Records a task's assignment to a new node, with the fencing epoch and node loss policy sent
    /// to that node.
    pub(crate) fn assign(
        &mut self,
        task: &TaskId,
        epoch: Epoch,
        on_node_loss: NodeLossPolicy,
        lease_ms: u64,
    ) {
        let highest = self.get(task).map_or(epoch, |grant| grant.highest.max(epoch));
        self.tasks.insert(task.clone(), EpochGrant { highest, on_node_loss, lease_ms });
    }

    /// Reserves the fencing epoch under which a migration's target node will run the task if the
    /// migration commits.
    pub(crate) fn reserve(&mut self, task: &TaskId, epoch: Epoch) {
        if let Some(grant) = self.tasks.get_mut(task) {
            grant.highest = grant.highest.max(epoch);
        }
    }

    /// Records that a task's node is permanently gone, so the task can be placed elsewhere even if
    /// it had no lease.
    pub(crate) fn release(&mut self, task: &TaskId) {
        if let Some(grant) = self.tasks.get_mut(task) {
            grant.on_node_loss = NodeLossPolicy::Restart;
        }
    }

    pub(super) fn skip_below(&mut self, floor: u64) {
        edit_all(&mut self.tasks, |grant| grant.highest = grant.highest.max(Epoch(floor)));
        self.floor = self.floor.max(Epoch(floor));
    }

    pub(crate) fn retire(&mut self, task: &TaskId) {
        if let Some(grant) = self.tasks.remove(task) {
            self.floor = self.floor.max(grant.highest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_are_never_reused() {
        let task: TaskId = "redis-0".parse().unwrap();
        let mut grants = EpochGrants::default();
        assert_eq!(grants.next(&task), Epoch(1));
        grants.assign(&task, Epoch(1), NodeLossPolicy::Restart, 0);
        grants.reserve(&task, Epoch(2));
        assert_eq!(grants.next(&task), Epoch(3), "a migration to epoch 2 was aborted");
        grants.retire(&task);
        assert_eq!(grants.next(&task), Epoch(3), "a new task of the same name");
    }
}
