//! Daemon workloads run one task on every eligible node, including nodes that join later. Each
//! eligible node is assigned one of the workload's slots (task ordinals).

use std::collections::BTreeMap;

use dray_model::ids::{NodeName, TaskId, WorkloadName};
use dray_model::spec::{Template, WorkloadKind};
use dray_model::{Node, Volume, Workload};

use crate::place::{check_affinity, check_selector, check_taints};
use crate::state::{Claim, State};
use crate::version::ClusterVersion;
use crate::volume_replication::VolumeGroup;

/// Recomputes the task ordinal (slot) of each eligible node for all daemon workloads. Call after
/// nodes change.
pub(super) fn reassign_slots(state: &mut State) {
    let daemons: Vec<_> =
        state.claimants(&Claim::Daemon).map(|daemon| daemon.name.clone()).collect();
    for name in &daemons {
        reassign_slots_of(state, name);
    }
}

/// Like [`reassign_slots`], after one workload has changed.
pub(super) fn reassign_slots_of(state: &mut State, name: &WorkloadName) {
    let Some(workload) = state.workload(name) else { return };
    let daemon_slots = assign_slots(state, workload);
    if daemon_slots != workload.daemon_slots {
        state.put_workload(Workload { daemon_slots, ..workload.clone() });
    }
}

/// Maps each task ordinal (slot) of a daemon workload to its node. A node keeps its slot as long as
/// it is eligible.
pub(super) fn assign_slots(state: &State, workload: &Workload) -> BTreeMap<u32, NodeName> {
    if workload.spec.kind != WorkloadKind::Daemon {
        return BTreeMap::new();
    }

    let template = &workload.spec.template;
    let mut slots = workload.daemon_slots.clone();
    slots.retain(|_, name| state.node(name).is_some_and(|node| is_eligible(template, node)));

    // Taints only keep new tasks away: a daemon task can't migrate, and taints don't evict.
    let admitting: Vec<&Node> = state
        .nodes()
        .values()
        .filter(|node| {
            is_eligible(template, node) && check_taints(&template.tolerations, node).is_ok()
        })
        .collect();

    // A node may have been ineligible for a while, so it first gets the slot of a task or
    // volume that it still has.
    for node in &admitting {
        if !has_slot(&slots, node)
            && let Some(slot) = existing_slot(state, workload, &slots, &node.name)
        {
            slots.insert(slot, node.name.clone());
        }
    }

    for node in &admitting {
        if !has_slot(&slots, node)
            && let Some(slot) = free_slot(state, workload, &slots, &node.name)
        {
            slots.insert(slot, node.name.clone());
        }
    }

    slots
}

/// Records in the volumes of a workload that is being removed whether it was a daemon.
pub(super) fn mark_volumes_left_by(state: &mut State, workload: &Workload) {
    if state.cluster_version() < ClusterVersion::V2 {
        return;
    }

    let left_by_daemon = workload.spec.kind == WorkloadKind::Daemon;
    for volume in state.volumes().of_workload(&workload.name).cloned().collect::<Vec<_>>() {
        let displaced_from = if left_by_daemon { volume.displaced_from.clone() } else { None };
        if (left_by_daemon, &displaced_from) != (volume.left_by_daemon, &volume.displaced_from) {
            state.put_volume(Volume { left_by_daemon, displaced_from, ..volume });
        }
    }
}

/// Returns [`Volume::displaced_from`] for volumes that a drain or a failover takes off their node.
///
/// Before cluster version 2, a deleted workload left no trace in its volumes. So any volume without
/// a workload may be a daemon's.
pub(super) fn displaced_from(state: &State, group: &VolumeGroup<'_>) -> Option<NodeName> {
    let volume = group.first();
    let may_be_of_daemon = group.is_of_daemon() || group.spec().is_none();
    let is_recorded = state.cluster_version() >= ClusterVersion::V2 && !volume.id.is_detached();
    (may_be_of_daemon && is_recorded).then(|| volume.home().clone())
}

fn has_slot(slots: &DaemonSlots, node: &Node) -> bool {
    slots.values().any(|name| *name == node.name)
}

fn is_eligible(template: &Template, node: &Node) -> bool {
    !node.deleting
        && check_selector(&template.node_selector, node).is_ok()
        && check_affinity(&template.affinity, node).is_ok()
}

type DaemonSlots = BTreeMap<u32, NodeName>;

/// The ordinal (slot) of the daemon workload's task on this node, or else of its volumes there,
/// unless that ordinal has been reassigned to another node.
fn existing_slot(
    state: &State,
    workload: &Workload,
    slots: &DaemonSlots,
    node: &NodeName,
) -> Option<u32> {
    let tasks = state.tasks_of(&workload.name).filter(|task| task.node.as_ref() == Some(node));
    let volumes = state.volumes().of_workload(&workload.name);
    let volumes = volumes.filter(|volume| volume.home() == node && !volume.id.is_detached());

    let mut ids = tasks.map(|task| &task.id).chain(volumes.map(|volume| &volume.id.task));
    ids.find(|id| !slots.contains_key(&id.slot)).map(|id| id.slot)
}

/// The daemon workload's first unassigned task ordinal (slot) whose volumes, if any, belong to
/// this node.
fn free_slot(
    state: &State,
    workload: &Workload,
    slots: &DaemonSlots,
    node: &NodeName,
) -> Option<u32> {
    (0..u32::MAX).filter(|slot| !slots.contains_key(slot)).find(|&slot| {
        let id = TaskId { workload: workload.name.clone(), slot };
        state.volumes().of_slot(&id).all(|volume| volume.home() == node)
    })
}
