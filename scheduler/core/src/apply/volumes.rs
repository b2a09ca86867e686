//! Volume lifecycle. A volume is created with the first task that needs it, migrates with that
//! task, and is removed only at a user's request.
//!
//! ```text
//! placed -> (volume is created) -> migrated with its task -> ... -> deleted by a user
//!                   |
//!                   '-> detached: the slot continues without it; it is kept under another name
//! ```

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{Epoch, NodeName, TaskId, WorkloadName};
use dray_model::spec::Template;
use dray_model::task::DesiredState;
use dray_model::volume::PROJECT_LABEL;
use dray_model::{Task, TaskPhase, Volume, VolumeDir, VolumeId};

use super::namespaces::check_within;
use super::volume_expansion::expanded;
use super::volume_replicas::{existing_group, open_for_writing, release_replicas};
use super::{stale, volume_bases};
use crate::command::ImportedVolume;
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Prepares a task's volumes on the node where it is placed, creating missing ones. The old volumes
/// are detached (kept under another name) if they are on another, lost node, or if the task is
/// restored from a checkpoint (`from_checkpoint`).
pub(super) fn place(
    state: &mut State,
    task: &TaskId,
    template: &Template,
    (node, epoch): (&NodeName, Epoch),
    from_checkpoint: bool,
) {
    if !template.has_volumes() {
        return;
    }

    let old =
        state.volumes().of_slot(task).filter(|volume| from_checkpoint || volume.node != *node);
    let old = old.cloned().collect();
    detach_with_warning(state, old);
    ensure_volumes(state, task, template, node, epoch);

    let project = state
        .workload(&task.workload)
        .and_then(|workload| workload.labels.get(PROJECT_LABEL))
        .cloned();
    for volume in state.volumes().of_slot(task).cloned().collect::<Vec<_>>() {
        state.put_volume(Volume { project: project.clone(), ..open_for_writing(state, volume) });
    }
}

/// Records the template's volumes that the task doesn't have yet, and expands existing ones to the
/// requested size.
fn ensure_volumes(
    state: &mut State,
    task: &TaskId,
    template: &Template,
    node: &NodeName,
    epoch: Epoch,
) {
    for wanted in template.volumes() {
        let id = VolumeId { task: task.clone(), name: wanted.name.clone() };
        let volume = state.volume(&id).cloned().unwrap_or_else(|| {
            let dir = VolumeDir::new(&id, state.clock_ms(), epoch);
            Volume::new(id, node.clone(), dir, wanted.size.0, state.clock_ms())
        });
        state.put_volume(expanded(volume, wanted));
    }
}

/// Detaches a task's volumes (keeps them under another name) so that it starts with new ones, and
/// emits a warning for each.
pub(super) fn detach_with_warning(state: &mut State, volumes: Vec<Volume>) {
    for (Volume { id, node, .. }, kept) in volumes.iter().zip(detach(state, volumes.clone())) {
        let message = format!(
            "volume {} of {} is recreated; its previous data is kept on {node} as volume {kept}",
            id.name, id.task
        );
        state.warn(id, "Detached", message);
    }
}

/// Detaches volumes from their task by renaming them with the next free numeric suffix, as in
/// `data.1`. They are no longer replicated. Returns their new names.
pub(super) fn detach(state: &mut State, volumes: Vec<Volume>) -> Vec<VolumeId> {
    let Some(first) = volumes.first() else { return Vec::new() };
    let number = free_number(state, &first.id.task);
    let rename =
        |volume: Volume| Volume { id: volume.id.detached(number), destination: None, ..volume };
    for volume in volumes.iter() {
        state.remove_volume(&volume.id);
    }

    let volumes: Vec<Volume> = volumes.into_iter().map(rename).collect();
    let names = volumes.iter().map(|volume| volume.id.clone()).collect();
    put_without_replicas(state, volumes);

    names
}

/// Stores the records of one task's volumes without their replicas. The replica of a volume on an
/// unreachable node may be the only remaining data, so it is kept as a separate volume.
pub(super) fn put_without_replicas(state: &mut State, volumes: Vec<Volume>) {
    // Replicas with the same node and snapshot time are consistent with each other, so they are
    // grouped, and get the same number.
    let mut rescued: BTreeMap<(NodeName, u64), Vec<Volume>> = BTreeMap::new();
    for mut volume in volumes {
        let is_lost = !state.is_ready(&volume.node);
        let replicas = [&mut volume.replica, &mut volume.retired_replica];
        let complete_replicas =
            replicas.map(|replica| replica.take_if(|replica| is_lost && replica.at_ms.is_some()));
        for replica in complete_replicas.into_iter().flatten() {
            let at_ms = replica.at_ms.unwrap_or_default();
            let separate = Volume::new(
                volume.id.clone(),
                replica.node.clone(),
                replica.dir,
                volume.size_bytes,
                at_ms,
            );
            let separate = Volume { used: true, reserved_bytes: volume.reserved_bytes, ..separate };
            rescued.entry((replica.node, at_ms)).or_default().push(separate);
        }

        let volume = discard_copies(state, volume);
        state.put_volume(volume);
    }

    for snapshot in rescued.into_values() {
        let number = free_number(state, &snapshot[0].id.task);
        for volume in snapshot {
            let id = volume.id.detached(number);
            let node = &volume.node;
            state.info(
                &id,
                "ReplicaKept",
                format!("kept the replica of {} on {node} as a separate volume", volume.id),
            );
            state.put_volume(Volume { id, ..volume });
        }
    }
}

fn discard_copies(state: &mut State, volume: Volume) -> Volume {
    let volume = release_replicas(state, volume);
    volume_bases::discard_all(state, volume)
}

/// The lowest numeric suffix, as in `data.1`, that none of a task's detached volumes uses.
pub(super) fn free_number(state: &State, slot: &TaskId) -> u32 {
    let taken: BTreeSet<&str> =
        state.volumes().all_of_slot(slot).filter_map(|volume| volume.id.number()).collect();
    (1..u32::MAX).find(|number| !taken.contains(number.to_string().as_str())).unwrap_or(u32::MAX)
}

/// Marks a task's volumes as used once its node reports that the task has started.
pub(super) fn observe(state: &mut State, task: &TaskId) {
    let has_run = state.task(task).is_some_and(has_run);
    let new = state.carried_volumes(task).filter(|volume| has_run && !volume.used);
    for volume in new.cloned().collect::<Vec<_>>() {
        state.put_volume(Volume { used: true, ..volume });
    }
}

fn has_run(task: &Task) -> bool {
    match task.observed.phase {
        // The phase may be stale while a task is being stopped.
        TaskPhase::Running | TaskPhase::BackOff | TaskPhase::Exited => {
            task.desired == DesiredState::Run
        }
        // In these phases, the task counts as having run only if its node reported so earlier.
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::Stopping
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
}

/// Deletes a volume and its data at a user's request.
pub(super) fn delete(state: &mut State, id: &VolumeId) -> OpResult {
    let volume = state.require_volume(id)?.clone();
    if let Some(task) = state.user_of_volume(&volume) {
        return Err(Refusal::VolumeInUse { id: id.clone(), task: task.clone() });
    }
    remove(state, volume);
    Ok(Reply::Done)
}

fn remove(state: &mut State, volume: Volume) {
    let volume = discard_copies(state, volume);
    state.discard_volume(&volume.node, volume.dir.clone());
    state.remove_volume(&volume.id);
    state.info(&volume.id, "Deleted", format!("removing the volume's data from {}", volume.node));
}

/// For a dry run, changes a copy of the state as if volumes had been attached under other names,
/// after the workloads that lose or gain one were deleted. Each pair is an old and a new name.
pub fn assume_reassigned(state: &mut State, volumes: &[(VolumeId, VolumeId)]) {
    for (from, to) in volumes {
        for name in [&from.task.workload, &to.task.workload] {
            let tasks: Vec<TaskId> = state.tasks_of(name).map(|task| task.id.clone()).collect();
            for task in &tasks {
                state.remove_task(task);
            }
            state.remove_workload(name);
        }

        if let Some(volume) = state.volume(from).cloned() {
            state.remove_volume(from);
            state.put_volume(Volume { id: to.clone(), ..volume });
        }
    }

    // These are no changes of the command that is rehearsed next.
    state.measure_changes();
    state.take_changes();
}

/// Deletes all volumes of a workload that a user deleted together with its volumes.
pub(super) fn delete_of(state: &mut State, workload: &WorkloadName) {
    let theirs =
        state.volumes().records().values().filter(|volume| volume.id.task.workload == *workload);
    for volume in theirs.cloned().collect::<Vec<_>>() {
        remove(state, volume);
    }
}

/// Records volumes that a user imported on a node. If they conflict with the task's existing
/// volumes, or the task is already placed, all of them are recorded as detached (named like
/// `data.1`) until a user attaches them.
pub(super) fn import(state: &mut State, node: &NodeName, imported: &[ImportedVolume]) -> OpResult {
    state.require_node(node)?;
    let Some(first) = imported.first() else { return Ok(Reply::Done) };
    let slot = &first.id.task;

    // The node may have returned the directories of an earlier attempt of the same request. They
    // may also be recorded as found volumes, if its agent has reconnected since it stored them.
    let existing_record = |volume: &ImportedVolume| {
        state.volumes().records().values().find(|known| known.dir == volume.dir)
    };
    let recorded = imported.iter().find_map(existing_record);
    let recorded_number = recorded.and_then(|known| known.id.number()?.parse::<u32>().ok());
    let unrecorded: Vec<_> =
        imported.iter().filter(|volume| existing_record(volume).is_none()).collect();

    // A directory that is known, but not as a volume, has become a copy or is about to be removed.
    let dirs_in_use = known_dirs(state, node);
    if unrecorded.iter().any(|volume| dirs_in_use.contains(&volume.dir)) {
        return Err(stale("the imported volumes haven't been deleted or moved".into()));
    }

    let has_conflict = imported.iter().any(|volume| is_taken(state, slot, &volume.id, node));
    let is_unused_number = |number: &u32| {
        unrecorded.iter().all(|volume| state.volume(&volume.id.detached(*number)).is_none())
    };
    // `None` keeps the requested names. Otherwise the volumes are detached under one number, if
    // possible that of the ones which are already recorded.
    let number = if !has_conflict && unrecorded.len() == imported.len() {
        None
    } else {
        Some(recorded_number.filter(is_unused_number).unwrap_or_else(|| free_number(state, slot)))
    };

    for ImportedVolume { id, dir, size_bytes } in unrecorded {
        let id = number.map_or_else(|| id.clone(), |number| id.detached(number));
        state.info(&id, "Imported", format!("volume imported on {node}"));
        let volume = Volume::new(id, node.clone(), dir.clone(), *size_bytes, state.clock_ms());
        state.put_volume(Volume { used: true, ..volume });
    }

    Ok(Reply::Done)
}

/// Whether a volume that is imported on `node` for the task `slot` can't have the name `id`.
fn is_taken(state: &State, slot: &TaskId, id: &VolumeId, node: &NodeName) -> bool {
    if let Some(number) = id.number() {
        return state.volumes().all_of_slot(slot).any(|other| other.id.number() == Some(number));
    }

    state.volume(id).is_some()
        || state.volumes().of_slot(slot).any(|other| other.node != *node)
        || state.task(slot).is_some_and(|task| task.node.is_some())
}

/// All volume directories that the replicated state expects on a node: volumes, replicas, bases,
/// and those pending removal.
pub(super) fn known_dirs(state: &State, node: &NodeName) -> BTreeSet<VolumeDir> {
    let volumes = state.volumes();
    let own = volumes.on_node(node).map(|volume| &volume.dir);
    let copies = volumes.records().values().filter_map(|volume| volume.copy_on(node));
    own.chain(copies).chain(volumes.discarded_on(node)).cloned().collect()
}

/// Discards the directories of a refused import, except any that have become volumes after all.
pub(super) fn discard_import(state: &mut State, node: &NodeName, dirs: &[VolumeDir]) -> OpResult {
    state.require_node(node)?;
    for dir in dirs.iter().filter(|dir| dir.is_imported()) {
        if state.volumes().on_node(node).all(|known| known.dir != *dir) {
            state.discard_volume(node, dir.clone());
        }
    }
    Ok(Reply::Done)
}

/// Attaches a volume, such as a detached one, to a task by renaming it to `to`. It swaps names with
/// the task's current volume. Volumes that were detached together are attached together, unless the
/// user attaches one of them under a different name.
pub(super) fn attach(state: &mut State, id: &VolumeId, to: &VolumeId) -> OpResult {
    check_within("to", &to.to_string(), id.task.namespace())?;
    let group = existing_group(state, id)?;
    let attaches_group = id.is_detached() && id.base_name() == to.name;
    // Each volume with its new name.
    let mut swaps = Vec::new();
    for volume in group.volumes() {
        if attaches_group {
            let name = volume.id.base_name().to_owned();
            swaps.push((volume.clone(), VolumeId { task: to.task.clone(), name }));
        } else if volume.id == *id {
            swaps.push((volume.clone(), to.clone()));
        }
    }
    check_attach(state, &swaps)?;
    if id == to || to.is_detached() {
        return Err(Refusal::InvalidAttachTarget { id: to.clone() });
    }

    let mut replaced = Vec::new();
    for (volume, to) in swaps {
        state.remove_volume(&volume.id);
        if let Some(current) = state.volume(&to) {
            replaced.push(Volume { id: volume.id.clone(), ..current.clone() });
        }
        state.info(&to, "Attached", format!("attached from {}", volume.id));
        state.put_volume(Volume { id: to, ..volume });
    }

    // The replaced volumes take the old names. If those are detached, they aren't replicated.
    if id.is_detached() {
        put_without_replicas(state, replaced);
    } else {
        for volume in replaced {
            state.put_volume(volume);
        }
    }

    Ok(Reply::Done)
}

/// Refuses to attach volumes that are in use or on a deleted node, or that would leave a task with
/// volumes on two nodes.
fn check_attach(state: &State, swaps: &[(Volume, VolumeId)]) -> Result<(), Refusal> {
    for (volume, to) in swaps {
        let replaced = state.volume(to);
        for affected in replaced.into_iter().chain([volume]) {
            if let Some(task) = state.user_of_volume(affected) {
                return Err(Refusal::VolumeInUse { id: affected.id.clone(), task: task.clone() });
            }
        }

        if state.node(&volume.node).is_none() {
            let why = format!(
                "is on deleted node {}; run `clusterctl get volumes` to list other volumes",
                volume.node
            );
            return Err(Refusal::VolumeUnavailable { id: volume.id.clone(), why });
        }

        check_same_node(state, swaps, volume, &to.task)?;
        // In a swap between two tasks, the replaced volume goes to the other task.
        if let Some(replaced) = replaced
            && !volume.id.is_detached()
        {
            check_same_node(state, swaps, replaced, &volume.id.task)?;
        }
    }

    Ok(())
}

/// Refuses to give a task a volume on another node than the volumes that the task keeps.
fn check_same_node(
    state: &State,
    swaps: &[(Volume, VolumeId)],
    arriving: &Volume,
    task: &TaskId,
) -> Result<(), Refusal> {
    for other in state.volumes().of_slot(task) {
        let is_swapped = swaps.iter().any(|(volume, to)| other.id == volume.id || other.id == *to);
        if !is_swapped && other.node != arriving.node {
            return Err(Refusal::VolumesOnDifferentNodes {
                id: arriving.id.clone(),
                node: arriving.node.clone(),
                other: other.id.clone().into(),
                there: other.node.clone(),
            });
        }
    }

    Ok(())
}
