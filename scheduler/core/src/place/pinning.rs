//! Decides whether a task's data, or its type, ties it to one node.

use dray_model::Volume;
use dray_model::ids::TaskId;
use dray_model::spec::{MigrationFallback, NodeLossPolicy, WorkloadSpec};

use super::{PinnedNode, TaskRequirements, check_node_matches, check_schedulable};
use crate::state::{LocalPath, State};
use crate::volume_replication::VolumeGroup;

/// Returns the node that a daemon task is pinned to.
pub(super) fn daemon_node(state: &State, task: &TaskId) -> Option<PinnedNode> {
    let node = state.workload(&task.workload)?.daemon_slots.get(&task.slot)?;
    Some(PinnedNode { node: node.clone(), volume: None })
}

/// Returns the node that a task is pinned to by its volumes. If that node is lost, `onNodeLoss` may
/// let the task start elsewhere without them. A task with replicated volumes never starts empty: it
/// waits for a failover or for the node.
pub(super) fn volume_node(state: &State, task: &TaskId, spec: &WorkloadSpec) -> Option<PinnedNode> {
    if !spec.template.has_volumes() {
        return None;
    }
    let mut volumes = state.volumes().of_slot(task);
    let volume = volumes.find(|volume| !may_be_left_behind(state, volume, spec))?;

    let is_lost = !state.is_ready(&volume.node);
    let may_restart = spec.on_node_loss.is_some_and(NodeLossPolicy::is_leased);
    let is_replicated = spec.template.replication().is_some()
        || VolumeGroup::of(state, volume).complete_replica().is_some();
    if is_lost && may_restart && !is_replicated {
        return None;
    }

    Some(PinnedNode { node: volume.node.clone(), volume: Some(volume.id.clone()) })
}

/// Whether a volume is only there for an image's `VOLUME`, and must not delay its task: the next
/// run of a job, a failover, or a drain's restart.
fn may_be_left_behind(state: &State, volume: &Volume, spec: &WorkloadSpec) -> bool {
    let mount = spec.template.volumes().find(|mount| mount.name == volume.id.name);
    let is_anonymous = mount.is_some_and(|mount| mount.anonymous);
    if !volume.ephemeral && (!is_anonymous || spec.keeps_image_volumes()) {
        return false;
    }

    let task = state.task(&volume.id.task);
    let workload = state.workload(&volume.id.task.workload);
    if task.zip(workload).is_some_and(|(task, workload)| volume.is_obsolete(task, workload)) {
        return true;
    }

    match state.node(&volume.node).filter(|node| node.is_ready()) {
        Some(node) => node.draining && spec.migration.fallback == MigrationFallback::Restart,
        None => spec.node_loss().is_leased(),
    }
}

/// Returns the host path that keeps a task on the node where it has written to that path.
pub(crate) fn host_path_node(
    state: &State,
    task: &TaskId,
    spec: &WorkloadSpec,
) -> Option<LocalPath> {
    // A surge task stands in for a replica, so it needs that replica's files.
    let surges = state.workload(&task.workload).is_some_and(|workload| workload.surge() > 0);
    let slot = match task.slot.checked_sub(spec.replicas) {
        Some(replica) if surges => replica,
        Some(_) | None => task.slot,
    };

    let local = state.local_path(&TaskId { slot, ..task.clone() }, &spec.template)?;
    let node = state.node(&local.node)?;

    let may_leave = if node.is_ready() {
        let is_fit = check_schedulable(node).is_ok()
            && check_node_matches(&TaskRequirements::of_spec(spec), node).is_ok();
        !is_fit && spec.on_node_loss == Some(NodeLossPolicy::Restart)
    } else {
        // Only a user's consent takes the volumes from a lost node.
        let has_failed_over = state.volumes().of_slot(task).any(|one| one.node != node.name);
        has_failed_over || spec.on_node_loss.is_some_and(NodeLossPolicy::is_leased)
    };

    if may_leave { None } else { Some(local) }
}
