//! Gives each new revision a volume for every `VOLUME` of its images
//! ([`dray_model::image_volumes`]), and deletes those that go with their task.

use dray_model::ids::{TaskId, WorkloadName};
use dray_model::spec::{Container, VolumeMount, WorkloadSpec};
use dray_model::{Task, Volume, Workload};

use super::volumes;
use crate::state::State;

/// Adds the anonymous mounts of the images as they are now.
pub(super) fn add(state: &State, spec: &mut WorkloadSpec) {
    spec.template.set_image_volumes(|container| {
        state.image(&container.image).map(|image| image.volumes.clone()).unwrap_or_default()
    });
}

/// Warns that a workload's running tasks lack a volume that new ones would get, because they are
/// older than cluster version 2 or than their image's name.
pub(super) fn missing_warning(
    state: &State,
    name: &WorkloadName,
    spec: &WorkloadSpec,
) -> Option<String> {
    if spec.kind.is_job() {
        return None;
    }

    let mut complete = spec.clone();
    add(state, &mut complete);
    let is_missing = |new: &&VolumeMount| spec.template.volumes().all(|old| old.name != new.name);
    let path = &complete.template.volumes().find(is_missing)?.mount_path;

    Some(format!(
        "the image stores data in {path} (VOLUME), which has no volume until the next update or \
         `clusterctl restart {name:#}`; save what you need from there first, with `clusterctl cp`"
    ))
}

/// Adds the anonymous mounts of the stored spec, so that they never count as a change.
pub(super) fn carry_over(stored: &WorkloadSpec, spec: &mut WorkloadSpec) {
    spec.template.set_image_volumes(|container| {
        let namesake = stored.template.containers.iter().find(|old| old.name == container.name);
        let mounts = namesake.map(Container::image_volumes).unwrap_or_default();
        mounts.iter().map(|mount| mount.mount_path.clone()).collect()
    });
}

/// Makes the volumes of a workload's only task permanent. They stay so if it is scaled up again.
pub(super) fn keep_if_single(state: &mut State, workload: &Workload) {
    if workload.spec.replicas == 1 && workload.spec.keeps_image_volumes() {
        for volume in ephemeral_of(state, &TaskId { workload: workload.name.clone(), slot: 0 }) {
            state.put_volume(Volume { ephemeral: false, ..volume });
        }
    }
}

/// Deletes the ephemeral volumes that a task doesn't go on with when it is placed again.
pub(super) fn delete_left_behind(state: &mut State, old: &Task, new: &Task, workload: &Workload) {
    for volume in ephemeral_of(state, &old.id) {
        let is_replaced = new.node.as_ref() != Some(&volume.node) || new.restore.is_some();
        if is_replaced || volume.is_obsolete(old, workload) {
            volumes::remove(state, volume);
        }
    }
}

/// Deletes the ephemeral volumes of a task that is removed.
pub(super) fn delete_with_task(state: &mut State, task: &TaskId) {
    for volume in ephemeral_of(state, task) {
        volumes::remove(state, volume);
    }
}

fn ephemeral_of(state: &State, task: &TaskId) -> Vec<Volume> {
    state.volumes().all_of_slot(task).filter(|volume| volume.ephemeral).cloned().collect()
}
