//! Computes which checkpoints each node must take, and which checkpoint files it must keep.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::assignment::{CheckpointAction, CheckpointAssignment};
use dray_model::ids::{CheckpointName, NodeName};
use dray_model::{Checkpoint, CheckpointPhase};

use crate::checkpoints::desired_holders;
use crate::state::State;

/// The checkpoints that each node must take or keep. Computed for all nodes at once because
/// incremental checkpoints depend on their base checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckpointAssignments(
    BTreeMap<NodeName, BTreeMap<CheckpointName, CheckpointAssignment>>,
);

impl CheckpointAssignments {
    /// Computes from the replicated state which checkpoints each node must take or keep.
    pub fn of(state: &State) -> CheckpointAssignments {
        // A checkpoint's *holders* are the nodes that have its file now. Its *keepers* also include
        // the nodes that have been chosen to hold the file, and must still fetch it.
        let keepers = keepers(state);
        let no_nodes = BTreeSet::new();

        let mut assignments = CheckpointAssignments::default();
        for checkpoint in state.checkpoints().values() {
            let file_keepers = keepers.get(&checkpoint.name).unwrap_or(&no_nodes);
            // Besides the nodes that keep the file, the node that takes the checkpoint may have
            // work.
            let mut nodes = file_keepers.clone();
            nodes.insert(&checkpoint.node);

            for node in nodes {
                let Some(action) = action_for(checkpoint, node, file_keepers) else { continue };
                let assignment = CheckpointAssignment {
                    checkpoint: checkpoint.name.clone(),
                    subject: checkpoint.subject.clone(),
                    action,
                    holders: holder_addresses(state, checkpoint),
                    readers: file_keepers.iter().copied().cloned().collect(),
                };

                let of_node = assignments.0.entry(node.clone()).or_default();
                of_node.insert(checkpoint.name.clone(), assignment);
            }
        }

        assignments
    }

    /// The checkpoints that one node must take or keep.
    pub(super) fn of_node(
        &self,
        node: &NodeName,
    ) -> BTreeMap<CheckpointName, CheckpointAssignment> {
        self.0.get(node).cloned().unwrap_or_default()
    }

    /// The nodes whose checkpoints to take or keep differ from those in `before`.
    pub fn changed_since<'a>(
        &'a self,
        before: &'a CheckpointAssignments,
    ) -> impl Iterator<Item = &'a NodeName> {
        let nodes: BTreeSet<&NodeName> = self.0.keys().chain(before.0.keys()).collect();
        nodes.into_iter().filter(|node| self.0.get(*node) != before.0.get(*node))
    }
}

fn action_for(
    checkpoint: &Checkpoint,
    node: &NodeName,
    keepers: &BTreeSet<&NodeName>,
) -> Option<CheckpointAction> {
    match checkpoint.phase {
        CheckpointPhase::Taking => (checkpoint.node == *node).then_some(CheckpointAction::Take {
            epoch: checkpoint.epoch,
            leave_running: checkpoint.leave_running,
            params: checkpoint.params,
            deadline_ms: checkpoint.deadline_ms,
        }),
        CheckpointPhase::Ready => keepers
            .contains(node)
            .then_some(CheckpointAction::Keep { file: checkpoint.file.clone()? }),
        CheckpointPhase::Failed => None,
    }
}

fn holder_addresses(state: &State, checkpoint: &Checkpoint) -> Vec<std::net::SocketAddr> {
    let holders = checkpoint.holders.iter().filter_map(|name| state.node(name));
    holders.map(|node| node.info.peer_address).collect()
}

/// The nodes that must keep each checkpoint file: those chosen to hold it, plus those that still
/// hold it and haven't been allowed to delete it yet.
fn keepers(state: &State) -> BTreeMap<&CheckpointName, BTreeSet<&NodeName>> {
    let mut keepers = desired_holders(state);
    for (name, nodes) in &mut keepers {
        nodes.extend(state.checkpoint(name).into_iter().flat_map(|checkpoint| &checkpoint.holders));
    }
    keepers
}
