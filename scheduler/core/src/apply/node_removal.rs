//! Permanent removal of nodes.
//!
//! Only a user can know that a machine won't come back. Until the node is deleted, its tasks may
//! have to wait for it. It also still counts toward the cluster's size, and the leader declares a
//! node lost only while it hears from half of all nodes.

use dray_model::ids::{NodeName, TaskId};
use dray_model::{Volume, VolumeId};

use super::{checkpoints, daemons, failover, images, migration_progress, stale_assumption, trust};
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Marks a node as permanently shut down. The planner removes it later, with [`remove`].
///
/// Without `force`, refuses a node that is still ready, or whose tasks or volumes would be lost.
pub(super) fn delete(state: &mut State, name: &NodeName, force: bool) -> OpResult {
    let node = state.require_node(name)?.clone();
    if !force && node.is_ready() {
        return Err(Refusal::NodeReady { node: name.clone() });
    }

    // `node.off` means that an operator has asserted that the machine runs nothing. Only then can a
    // task fail over to its volume replicas without loss.
    let mut tasks_at_risk = owned_tasks(state, name);
    tasks_at_risk.retain(|task| is_harmed_by_node_deletion(state, task, node.off));
    if !force && !tasks_at_risk.is_empty() {
        return Err(if node.off {
            Refusal::OffNodeHasTasks { node: name.clone(), tasks: tasks_at_risk }
        } else {
            Refusal::NodeHasTasks { node: name.clone(), tasks: tasks_at_risk }
        });
    }

    let unreplicated: Vec<VolumeId> = state
        .volumes()
        .on_node(name)
        .filter(|volume| !volume.ephemeral && !is_replicated(state, volume))
        .map(|volume| volume.id.clone())
        .collect();
    if !force && !unreplicated.is_empty() {
        return Err(Refusal::NodeHasVolumes { node: name.clone(), volumes: unreplicated });
    }

    if !node.deleting {
        state.edit_node(name, |node| {
            node.cordoned = true;
            node.deleting = true;
        });
        // Daemon workloads have one task per eligible node, so they must follow the change.
        daemons::reassign_slots(state);
        state.info(name, "Deleting", "node is marked as permanently shut down");
    }

    Ok(Reply::Done)
}

/// Whether a task would lose something if its node were deleted.
fn is_harmed_by_node_deletion(state: &State, id: &TaskId, is_node_off: bool) -> bool {
    let Some(task) = state.task(id) else { return false };
    if state.is_daemon_task(task) || state.is_done(task) {
        return false;
    }

    // Tasks with volume replicas can fail over, so they lose nothing, unless they still run.
    !(is_node_off && state.can_fail_over_with_consent(id))
}

fn is_replicated(state: &State, volume: &Volume) -> bool {
    !volume.id.is_detached() && state.can_fail_over_with_consent(&volume.id.task)
}

/// The node's tasks that can't be rescheduled as long as the node might come back.
fn owned_tasks(state: &State, name: &NodeName) -> Vec<TaskId> {
    state.tasks_on(name).filter(|task| !state.is_vacant(task)).map(|task| task.id.clone()).collect()
}

/// Removes a node from the replicated state. Its tasks may be rescheduled; its container images,
/// checkpoint files and volumes are forgotten.
pub(super) fn remove(state: &mut State, name: &NodeName) -> OpResult {
    let node = state.require_node(name)?.clone();
    if !state.is_removable(&node) {
        // The text names what held when the planner proposed the removal, and no longer does.
        return Err(stale_assumption(format!("{name} is deleted and lost")));
    }

    // The node will never run its tasks again, so allow them to be placed elsewhere, even those
    // that have no lease to expire.
    for task in owned_tasks(state, name) {
        state.epoch_grants_mut().release(&task);
    }

    migration_progress::forget_node(state, name);
    images::forget_holder(state, name);
    checkpoints::forget_holder(state, &node);
    failover::forget_node(state, name);
    state.forget_homes_on(name);
    state.remove_node(&node);
    trust::mark_deleted(state, name);
    daemons::reassign_slots(state);

    state.info(
        name,
        "Deleted",
        "node removed; a machine with the same name will register as a new node",
    );

    Ok(Reply::Done)
}
