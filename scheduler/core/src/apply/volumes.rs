//! Volume lifecycle. A volume is created with the first task that needs it, migrates with that
//! task, and is removed only at a user's request.
//!
//! ```text
//! placed -> (volume is created) -> migrated with its task -> ... -> deleted by a user
//!                   |
//!                   '-> detached: the slot continues without it; it is kept under another name
//! ```
//!
//! A *slot* is a task's ID, which its volumes keep when the task is replaced. A detached volume's
//! name ends in a *number*, as in `data.1`. Volumes that belong together get the same number, so
//! that they can be attached together.
//!
//! A node deletes a volume only for a log entry that names it, never because an assignment omits
//! it. Each copy of a volume has a unique directory name, so a deletion can't hit a later copy. A
//! task runs only where its volumes are, and a migration's commit also gives the volumes to the
//! target.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::ids::{Epoch, NodeName, TaskId, WorkloadName};
use dray_model::spec::WorkloadSpec;
use dray_model::task::DesiredState;
use dray_model::volume::PROJECT_LABEL;
use dray_model::{Task, TaskPhase, Volume, VolumeDir, VolumeId};

use super::namespaces::check_within;
use super::volume_expansion::expanded_for_mount;
use super::volume_replicas::{existing_group, open_for_writing, release_replicas};
use super::{stale_assumption, volume_bases};
use crate::command::ImportedVolume;
use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;

/// Prepares the volumes of a task that is being placed on `node`, creating missing ones. The old
/// volumes are detached (kept under another name) if they are on another, lost node, or if the task
/// is restored from a checkpoint, which brings its own.
pub(super) fn place(state: &mut State, task: &Task, spec: &WorkloadSpec, node: &NodeName) {
    if !spec.template.has_volumes() {
        return;
    }

    let id = &task.id;
    let is_replaced = |volume: &&Volume| task.restore.is_some() || volume.node != *node;
    let replaced = state.volumes().of_slot(id).filter(is_replaced).cloned().collect();
    detach_with_warning(state, replaced);
    ensure_volumes(state, id, spec, node, task.epoch);

    let project = state
        .workload(&id.workload)
        .and_then(|workload| workload.labels.get(PROJECT_LABEL))
        .cloned();
    for volume in state.volumes().of_slot(id).cloned().collect::<Vec<_>>() {
        state.put_volume(Volume { project: project.clone(), ..open_for_writing(state, volume) });
    }
}

/// Records the template's volumes that the task doesn't have yet, and expands existing ones to the
/// requested size.
fn ensure_volumes(
    state: &mut State,
    task: &TaskId,
    spec: &WorkloadSpec,
    node: &NodeName,
    epoch: Epoch,
) {
    let keeps_anonymous = task.slot == 0 && spec.keeps_image_volumes();
    for wanted in spec.template.volumes() {
        let id = VolumeId { task: task.clone(), name: wanted.name.clone() };
        let volume = state.volume(&id).cloned().unwrap_or_else(|| {
            let dir = VolumeDir::new(&id, state.clock_ms(), epoch);
            let new = Volume::new(id, node.clone(), dir, wanted.size.0, state.clock_ms());
            Volume { ephemeral: true, ..new }
        });

        // A volume that was ever meant to last stays so.
        let ephemeral = volume.ephemeral && wanted.anonymous && !keeps_anonymous;
        state.put_volume(expanded_for_mount(Volume { ephemeral, ..volume }, wanted));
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
    // Replicas with the same node and snapshot time are consistent with each other. Each such group
    // becomes a set of detached volumes with one number, so that a user can attach it as a whole.
    let mut rescued: BTreeMap<(NodeName, u64), Vec<Volume>> = BTreeMap::new();
    for mut volume in volumes {
        if !state.is_ready(&volume.node) {
            for replica in split_off_complete_replicas(&mut volume) {
                rescued
                    .entry((replica.node.clone(), replica.created_ms))
                    .or_default()
                    .push(replica);
            }
        }

        let volume = discard_copies(state, volume);
        state.put_volume(volume);
    }

    for group in rescued.into_values() {
        let Some(first) = group.first() else { continue };
        let number = free_number(state, &first.id.task);
        for volume in group {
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

/// Takes the complete replicas out of a volume's record, and returns each as a volume of the same
/// name. The time of its snapshot becomes its creation time.
fn split_off_complete_replicas(volume: &mut Volume) -> Vec<Volume> {
    let mut separate = Vec::new();
    for slot in [&mut volume.replica, &mut volume.retired_replica] {
        if let Some(replica) = slot.take_if(|replica| replica.at_ms.is_some()) {
            let at_ms = replica.at_ms.unwrap_or_default();
            let id = volume.id.clone();
            let new = Volume::new(id, replica.node, replica.dir, volume.size_bytes, at_ms);
            separate.push(Volume {
                used: true,
                reserved_bytes: volume.reserved_bytes,
                project: volume.project.clone(),
                ..new
            });
        }
    }
    separate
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
pub(super) fn mark_used_if_started(state: &mut State, task: &TaskId) {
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
    check_unused(state, &volume)?;
    remove(state, volume);
    Ok(Reply::Done)
}

pub(super) fn remove(state: &mut State, volume: Volume) {
    let volume = discard_copies(state, volume);
    state.discard_volume(&volume.node, volume.dir.clone());
    state.remove_volume(&volume.id);
    state.info(&volume.id, "Deleted", format!("removing the volume's data from {}", volume.node));
}

/// For a dry run, changes a copy of the state as if volumes had been attached under other names,
/// after the workloads in `deleted` were removed. Each pair is an old and a new name.
pub fn assume_reassigned(
    state: &mut State,
    deleted: &[WorkloadName],
    volumes: &[(VolumeId, VolumeId)],
) {
    for name in deleted {
        let tasks: Vec<TaskId> = state.tasks_of(name).map(|task| task.id.clone()).collect();
        for task in &tasks {
            state.remove_task(task);
        }
        state.remove_workload(name);
    }

    for (from, to) in volumes {
        if let Some(volume) = state.volume(from).cloned() {
            state.remove_volume(from);
            state.put_volume(Volume { id: to.clone(), ..volume });
        }
    }

    // These are no changes of the command that is rehearsed next.
    state.update_footprints();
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
    let is_drained = state.require_node(node)?.left_by_drain.is_some();
    let Some(first) = imported.first() else { return Ok(Reply::Done) };
    let slot = &first.id.task;

    // Some of the directories may already be recorded as volumes, and must not be recorded twice.
    // Either an earlier attempt of this request recorded them, or the agent has reconnected since
    // it stored them, and they were recorded as found volumes (unknown volumes on a node's disk).
    let unrecorded: Vec<_> =
        imported.iter().filter(|volume| volume_in_dir(state, &volume.dir).is_none()).collect();

    // If the state knows a directory, but not as a volume, then the imported volume has since been
    // moved (leaving a replica or base) or deleted. Refuse to record it as a volume again.
    let dirs_in_use = known_dirs(state, node);
    if unrecorded.iter().any(|volume| dirs_in_use.contains(&volume.dir)) {
        return Err(stale_assumption("the imported volumes haven't been deleted or moved".into()));
    }

    // A drain that is under way moves the new volumes too. One that has finished has told its user
    // that the machine may go, so the node must not become the only place of new data.
    if is_drained && unrecorded.len() == imported.len() {
        return Err(Refusal::DrainedDuringImport { node: node.clone() });
    }

    // The volumes stay together: either all get their requested names, or all are detached.
    let keeps_names = unrecorded.len() == imported.len()
        && !imported.iter().any(|volume| is_name_unavailable(state, slot, &volume.id, node));
    let number =
        reusable_number(state, imported, &unrecorded).unwrap_or_else(|| free_number(state, slot));

    for ImportedVolume { id, dir, size_bytes } in unrecorded {
        let id = if keeps_names { id.clone() } else { id.detached(number) };
        state.info(&id, "Imported", format!("volume imported on {node}"));
        let volume = Volume::new(id, node.clone(), dir.clone(), *size_bytes, state.clock_ms());
        let volume = with_slot_settings(state, volume);
        // The volume has data, so its node must never replace it with an empty one.
        state.put_volume(Volume { used: true, ..volume });
    }

    Ok(Reply::Done)
}

/// Gives a volume that enters a slot the slot's Compose project and disk reservation, which it
/// needs before any task has used it. They come from the slot's workload, or else from the volume
/// of the same name that the workload has left behind.
fn with_slot_settings(state: &State, volume: Volume) -> Volume {
    let slot = &volume.id.task;
    let name = volume.id.base_name();
    let previous = state.volumes().all_of_slot(slot).find(|other| other.id.base_name() == name);

    let (project, reserve_bytes) = match (state.workload(&slot.workload), previous) {
        (Some(workload), _) => {
            let mount = workload.spec.template.volumes().find(|mount| mount.name == name);
            let reserve = mount.and_then(|mount| mount.reserve);
            (workload.labels.get(PROJECT_LABEL).cloned(), reserve.map(|reserve| reserve.0))
        }
        (None, Some(previous)) => {
            let project = previous.project.clone().or_else(|| volume.project.clone());
            let is_sparse = previous.reserved_bytes < previous.size_bytes;
            (project, is_sparse.then_some(previous.reserved_bytes))
        }
        (None, None) => (volume.project.clone(), None),
    };

    // Only a placement raises a reservation, because it checks the node's capacity.
    let reserved_bytes = volume.reserved_bytes.min(reserve_bytes.unwrap_or(u64::MAX));
    Volume { reserved_bytes, project, ephemeral: false, ..volume }
}

fn volume_in_dir<'a>(state: &'a State, dir: &VolumeDir) -> Option<&'a Volume> {
    state.volumes().records().values().find(|known| known.dir == *dir)
}

/// Returns the number under which some of the `imported` volumes are already recorded as detached,
/// if the `unrecorded` rest can join them without taking another volume's name.
fn reusable_number(
    state: &State,
    imported: &[ImportedVolume],
    unrecorded: &[&ImportedVolume],
) -> Option<u32> {
    let recorded = imported.iter().find_map(|volume| volume_in_dir(state, &volume.dir))?;
    let number: u32 = recorded.id.number()?.parse().ok()?;
    let are_names_free =
        unrecorded.iter().all(|volume| state.volume(&volume.id.detached(number)).is_none());

    are_names_free.then_some(number)
}

/// Whether a volume that is imported on `node` for the task `slot` can't have the name `id`.
fn is_name_unavailable(state: &State, slot: &TaskId, id: &VolumeId, node: &NodeName) -> bool {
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

/// A volume that is being attached, and its new name. A volume that has that name now gets the old
/// one.
struct Swap {
    volume: Volume,
    new_id: VolumeId,
}

/// Attaches a volume, such as a detached one, to a task by renaming it to `to`. It swaps names with
/// the task's current volume. Volumes that were detached together are attached together, unless the
/// user attaches one of them under a different name.
pub(super) fn attach(state: &mut State, id: &VolumeId, to: &VolumeId) -> OpResult {
    check_within("to", &to.to_string(), id.task.namespace())?;
    let swaps = plan_swaps(state, id, to)?;
    for swap in &swaps {
        check_swap(state, swap, &swaps)?;
    }
    if id == to || to.is_detached() {
        return Err(Refusal::InvalidAttachTarget { id: to.clone() });
    }

    let mut replaced = Vec::new();
    for Swap { volume, new_id } in swaps {
        let old_id = volume.id.clone();
        if let Some(current) = state.volume(&new_id) {
            let current = Volume { id: old_id.clone(), ..current.clone() };
            replaced.push(with_slot_settings(state, current));
        }
        let attached = with_slot_settings(state, Volume { id: new_id, ..volume });

        state.remove_volume(&old_id);
        state.info(&attached.id, "Attached", format!("attached from {old_id}"));
        state.put_volume(attached);
    }

    // Each replaced volume now has the former name of the volume that replaced it. If that is a
    // detached name, drop the volume's replicas, because detached volumes aren't replicated.
    if id.is_detached() {
        put_without_replicas(state, replaced);
    } else {
        for volume in replaced {
            state.put_volume(volume);
        }
    }

    Ok(Reply::Done)
}

/// Returns the swaps that attach the volume `id` as `to`: one, or one for each volume that was
/// detached together with it.
fn plan_swaps(state: &State, id: &VolumeId, to: &VolumeId) -> Result<Vec<Swap>, Refusal> {
    let group = existing_group(state, id)?;
    let attaches_group = id.is_detached() && id.base_name() == to.name;

    let mut swaps = Vec::new();
    for volume in group.volumes() {
        if attaches_group {
            let new_id = VolumeId { task: to.task.clone(), name: volume.id.base_name().to_owned() };
            swaps.push(Swap { volume: volume.clone(), new_id });
        } else if volume.id == *id {
            swaps.push(Swap { volume: volume.clone(), new_id: to.clone() });
        }
    }
    Ok(swaps)
}

/// Refuses `swap` if the incoming volume or the one that it replaces is in use, if the incoming
/// volume is on a deleted node, or if a task would end up with volumes on two nodes. `all_swaps`
/// are all swaps of the same command, including `swap`.
fn check_swap(state: &State, swap: &Swap, all_swaps: &[Swap]) -> Result<(), Refusal> {
    let incoming = &swap.volume;
    let replaced = state.volume(&swap.new_id);
    if let Some(replaced) = replaced {
        check_unused(state, replaced)?;
    }
    check_unused(state, incoming)?;

    if state.node(&incoming.node).is_none() {
        let why = format!(
            "is on deleted node {}; run `clusterctl get volumes -n {}` to list other volumes",
            incoming.node,
            incoming.id.task.namespace()
        );
        return Err(Refusal::VolumeUnavailable { id: incoming.id.clone(), why });
    }

    check_same_node(state, all_swaps, incoming, &swap.new_id.task)?;
    // If the incoming volume comes from a task, that task gets the replaced one in return.
    if let Some(replaced) = replaced
        && !incoming.id.is_detached()
    {
        check_same_node(state, all_swaps, replaced, &incoming.id.task)?;
    }

    Ok(())
}

fn check_unused(state: &State, volume: &Volume) -> Result<(), Refusal> {
    match state.user_of_volume(volume) {
        Some(task) => Err(Refusal::VolumeInUse { id: volume.id.clone(), task: task.clone() }),
        None => Ok(()),
    }
}

/// Refuses to give `task` the volume `arriving` if the task keeps a volume on a different node,
/// because a task runs only where all its volumes are. The task keeps those of its volumes that
/// take part in none of the `swaps`.
fn check_same_node(
    state: &State,
    swaps: &[Swap],
    arriving: &Volume,
    task: &TaskId,
) -> Result<(), Refusal> {
    for other in state.volumes().of_slot(task) {
        let is_swapped =
            swaps.iter().any(|swap| other.id == swap.volume.id || other.id == swap.new_id);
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

#[cfg(test)]
mod tests {
    use dray_model::resources::MemoryBytes;
    use dray_model::spec::VolumeMount;

    use super::*;
    use crate::command::Op;
    use crate::testing::{cluster, run, workload_spec};

    const SIZE_BYTES: u64 = 10 << 30;
    const RESERVE_BYTES: u64 = 256 << 20;

    fn import_as(state: &mut State, name: &str) {
        let id: VolumeId = name.parse().unwrap();
        let dir = VolumeDir::new(&id, state.applied(), Epoch(0));
        let volumes = vec![ImportedVolume { id, dir, size_bytes: SIZE_BYTES }];
        run(state, Op::ImportVolume { node: "node-1".parse().unwrap(), volumes }).unwrap();
    }

    fn settings<'a>(state: &'a State, name: &str) -> (Option<&'a str>, u64) {
        let volume = state.volume(&name.parse().unwrap()).unwrap();
        (volume.project.as_deref(), volume.reserved_bytes)
    }

    #[test]
    fn imported_and_attached_volumes_get_the_settings_of_their_slot() {
        let mut state = cluster(1);
        let mount = serde_json::json!({"name": "data", "mountPath": "/data"});
        let mount: VolumeMount = serde_json::from_value(mount).unwrap();
        let mut spec = workload_spec();
        spec.replicas = 0;
        spec.template.containers[0].volumes.push(VolumeMount {
            size: MemoryBytes(SIZE_BYTES),
            reserve: Some(MemoryBytes(RESERVE_BYTES)),
            ..mount
        });

        let name: WorkloadName = "db".parse().unwrap();
        let labels = [(PROJECT_LABEL.to_owned(), "shop".to_owned())].into();
        crate::apply::workloads::put_new(&mut state, &name, &labels, &spec);
        let in_project = (Some("shop"), RESERVE_BYTES);

        import_as(&mut state, "db-0/data");
        assert_eq!(settings(&state, "db-0/data"), in_project);

        // Without the workload, the volume that it has left behind has the settings.
        state.remove_workload(&name);
        import_as(&mut state, "db-0/data");
        assert_eq!(settings(&state, "db-0/data.1"), in_project);

        import_as(&mut state, "other-0/data");
        assert_eq!(settings(&state, "other-0/data"), (None, SIZE_BYTES));
        let id = "other-0/data".parse().unwrap();
        run(&mut state, Op::AttachVolume { id, to: "db-0/data".parse().unwrap() }).unwrap();
        assert_eq!(settings(&state, "db-0/data"), in_project);
    }
}
