//! Deletes namespaces.
//!
//! ```text
//! exists --delete--> deleting: its workloads stop
//!                       '--the last one is removed--> gone, with all else in it
//! ```

use std::collections::BTreeSet;

use dray_model::object::StoredObject;
use dray_model::secret::{SecretId, SecretKind};
use dray_model::{CheckpointPhase, namespace};

use super::{users, workloads};
use crate::Change;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;

/// Starts deleting a namespace, unless that would delete data.
pub(super) fn delete(state: &mut State, object: StoredObject) -> OpResult {
    let name = object.definition.name.clone();
    let key = object.definition.key();
    if name == namespace::DEFAULT {
        return Err(Refusal::invalid("name", "the default namespace can't be deleted"));
    }

    check_namespace_has_no_data(state, &name, &BTreeSet::new())?;

    if !object.deleting {
        state.put_object(StoredObject { deleting: true, ..object });
        state.info(&key, "Deleting", "deleting all objects in the namespace");
    }

    let inside: Vec<_> = state.workloads_in(&name).map(|workload| workload.name.clone()).collect();
    let with_volumes = false;
    for workload in inside {
        workloads::delete(state, &workload, with_volumes)?;
    }

    // This removes an empty namespace at once. Otherwise its last workload's removal does.
    finish_deletion(state, &name);
    Ok(Reply::Done)
}

/// Starts deleting a namespace, unless it has anything but workloads that are being deleted.
pub(super) fn delete_if_empty(state: &mut State, name: &str) -> OpResult {
    let Some(object) = state.namespace(name).cloned() else {
        return Err(Refusal::UnknownNamespace { name: name.into() });
    };
    check_namespace_is_empty(state, name, &BTreeSet::new())?;

    delete(state, object)
}

/// Checks that a namespace has nothing but `ignored` objects, and workloads that are being deleted.
///
/// # Errors
///
/// Returns [`Refusal::NamespaceNotEmpty`] with one of the other objects.
pub fn check_namespace_is_empty(
    state: &State,
    name: &str,
    ignored: &BTreeSet<Change>,
) -> Result<(), Refusal> {
    match find_content(state, name, ignored) {
        Some(content) => Err(Refusal::NamespaceNotEmpty { name: name.into(), content }),
        None => Ok(()),
    }
}

/// Returns one of the objects in a namespace that aren't `ignored`, as `KIND/NAME`.
fn find_content(state: &State, name: &str, ignored: &BTreeSet<Change>) -> Option<String> {
    for workload in state.workloads_in(name) {
        if !workload.deleting && !ignored.contains(&Change::Workload(workload.name.clone())) {
            return Some(format!("workload/{}", workload.name));
        }
    }

    for checkpoint in state.checkpoints().values() {
        if !checkpoint.deleted && checkpoint.name.namespace() == name {
            return Some(format!("checkpoint/{}", checkpoint.name));
        }
    }

    for volume in state.volumes_in(name) {
        if !ignored.contains(&Change::Volume(Box::new(volume.id.clone()))) {
            return Some(format!("volume/{}", volume.id));
        }
    }

    for object in state.objects().values() {
        let definition = &object.definition;
        // A namespace is in itself.
        if definition.namespace() == Some(name)
            && definition.spec.as_namespace().is_none()
            && !ignored.contains(&Change::Object(definition.key()))
        {
            return Some(definition.key());
        }
    }

    secrets_in(state, name)
        .iter()
        .find(|&id| !ignored.contains(&Change::Secret(Box::new(id.clone()))))
        .map(ToString::to_string)
}

/// Returns a namespace's secrets and configs. Registry credentials belong to no namespace.
fn secrets_in(state: &State, name: &str) -> Vec<SecretId> {
    state
        .secrets()
        .filter(|secret| {
            secret.id.kind != SecretKind::Registry && namespace::of(&secret.id.name) == name
        })
        .map(|secret| secret.id.clone())
        .collect()
}

/// Checks that deleting a namespace would lose no data, apart from `ignored_volumes`.
///
/// # Errors
///
/// Returns [`Refusal::NamespaceHasData`] if the namespace has another volume, or a checkpoint.
pub fn check_namespace_has_no_data(
    state: &State,
    name: &str,
    ignored_volumes: &BTreeSet<Change>,
) -> Result<(), Refusal> {
    match describe_data(state, name, ignored_volumes) {
        Some(data) => Err(Refusal::NamespaceHasData { name: name.into(), data }),
        None => Ok(()),
    }
}

/// Names the first few of a namespace's volumes and checkpoints, if it has any.
fn describe_data(state: &State, name: &str, ignored_volumes: &BTreeSet<Change>) -> Option<String> {
    /// How many objects the error names: enough as examples, and the rest are counted.
    const NAMED_MAX: usize = 3;

    let mut data = Vec::new();
    for volume in state.volumes_in(name).filter(|volume| !volume.ephemeral) {
        if !ignored_volumes.contains(&Change::Volume(Box::new(volume.id.clone()))) {
            data.push(format!("volume/{}", volume.id));
        }
    }
    for checkpoint in state.checkpoints().values() {
        let has_data = !checkpoint.deleted && checkpoint.phase != CheckpointPhase::Failed;
        if has_data && checkpoint.name.namespace() == name {
            data.push(format!("checkpoint/{}", checkpoint.name));
        }
    }

    if data.len() > NAMED_MAX {
        let more = data.len() - NAMED_MAX;
        data.truncate(NAMED_MAX);
        data.push(format!("{more} more"));
    }
    if data.is_empty() { None } else { Some(data.join(", ")) }
}

/// Removes a deleted namespace once it has no workloads. Its secrets stay until then, for the tasks
/// that are stopping.
pub(super) fn finish_deletion(state: &mut State, name: &str) {
    let is_deleting = state.namespace(name).is_some_and(|object| object.deleting);
    if !is_deleting || state.workloads_in(name).next().is_some() {
        return;
    }

    for id in secrets_in(state, name) {
        state.remove_secret(&id);
        state.info(&id.to_string(), "Deleted", "its namespace was deleted");
    }

    let objects: Vec<String> = state
        .objects()
        .iter()
        .filter(|(_, object)| object.definition.namespace() == Some(name))
        .map(|(key, _)| key.clone())
        .collect();
    for key in objects {
        state.remove_object(&key);
        state.info(&key, "Deleted", format!("{key} was removed"));
    }

    users::unbind(state, name);
}
