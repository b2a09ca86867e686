//! Fencing epochs, and the node loss policy under which each task was assigned.
//!
//! An epoch that was assigned to or reserved for a node identifies an instance there. It must never be
//! reused, not even for a later task of the same name. Whether a lost node's task may start elsewhere depends
//! on the policy that *that node* received: without a lease, the node never freezes the task.

use dray_model::ids::{Epoch, TaskId};
use dray_model::spec::NodeLossPolicy;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The fencing epoch and node loss policy of one task's assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrant {
    /// The highest epoch ever assigned to the task or reserved by a migration.
    pub highest: Epoch,
    /// The policy sent to the task's current node. With `Restart` or `Restore`, the task runs under a lease.
    pub on_node_loss: NodeLossPolicy,
}

/// The fencing epochs and node loss policies of all tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EpochGrants {
    tasks: BTreeMap<TaskId, EpochGrant>,
    /// The highest epoch of any deleted task.
    floor: Epoch,
}

impl EpochGrants {
    /// Returns a task's epoch grant, or `None` if the task was never placed.
    pub fn get(&self, task: &TaskId) -> Option<EpochGrant> {
        self.tasks.get(task).copied()
    }

    /// Returns the node loss policy that the task's current node follows.
    pub fn on_node_loss(&self, task: &TaskId) -> NodeLossPolicy {
        self.get(task).map(|grant| grant.on_node_loss).unwrap_or(NodeLossPolicy::Restart)
    }

    /// Returns the next unused epoch for a task.
    pub fn next(&self, task: &TaskId) -> Epoch {
        self.get(task).map_or(self.floor, |grant| grant.highest).next()
    }

    /// Records a task's assignment to a new node, with the epoch and policy sent to that node.
    pub(crate) fn assign(&mut self, task: &TaskId, epoch: Epoch, on_node_loss: NodeLossPolicy) {
        let highest = self.get(task).map_or(epoch, |grant| grant.highest.max(epoch));
        self.tasks.insert(task.clone(), EpochGrant { highest, on_node_loss });
    }

    /// Reserves an epoch that a migration may assign to its target.
    pub(crate) fn reserve(&mut self, task: &TaskId, epoch: Epoch) {
        if let Some(grant) = self.tasks.get_mut(task) {
            grant.highest = grant.highest.max(epoch);
        }
    }

    /// Records that a task's node is permanently gone, so the task can be placed elsewhere even if it had no
    /// lease.
    pub(crate) fn release(&mut self, task: &TaskId) {
        if let Some(grant) = self.tasks.get_mut(task) {
            grant.on_node_loss = NodeLossPolicy::Restart;
        }
    }

    pub(super) fn skip_below(&mut self, floor: u64) {
        let all = self.tasks.values_mut().map(|grant| &mut grant.highest).chain([&mut self.floor]);
        all.for_each(|epoch| epoch.0 = epoch.0.max(floor));
    }

    pub(super) fn retire(&mut self, task: &TaskId) {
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
        grants.assign(&task, Epoch(1), NodeLossPolicy::Restart);
        grants.reserve(&task, Epoch(2));
        assert_eq!(grants.next(&task), Epoch(3), "a migration to epoch 2 was aborted");
        grants.retire(&task);
        assert_eq!(grants.next(&task), Epoch(3), "a new task of the same name");
    }
}
