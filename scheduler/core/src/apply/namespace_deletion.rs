//! Deletes namespaces.
//!
//! ```text
//! exists --delete--> deleting: its workloads stop
//!                       '--the last one is removed--> gone, with all else in it
//! ```

use dray_model::object::StoredObject;
use dray_model::secret::{SecretId, SecretKind};
use dray_model::{CheckpointPhase, namespace};

use super::{users, workloads};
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

    let volumes = state.volumes_in(&name).map(|volume| format!("volume/{}", volume.id));
    let checkpoints = state
        .checkpoints()
        .values()
        .filter(|one| !one.deleted && one.phase != CheckpointPhase::Failed);
    let checkpoints = checkpoints.filter(|one| one.name.namespace() == name);
    let mut data: Vec<String> =
        volumes.chain(checkpoints.map(|one| format!("checkpoint/{}", one.name))).collect();

    if !data.is_empty() {
        let more = data.split_off(data.len().min(3)).len();
        data.extend((more > 0).then(|| format!("{more} more")));
        return Err(Refusal::NamespaceHasData { name, data: data.join(", ") });
    }

    if !object.deleting {
        state.put_object(StoredObject { deleting: true, ..object });
        state.info(&key, "Deleting", "deleting all objects in the namespace");
    }

    for workload in
        state.workloads_in(&name).map(|workload| workload.name.clone()).collect::<Vec<_>>()
    {
        workloads::delete(state, &workload, false)?;
    }

    finish_deletion(state, &name);
    Ok(Reply::Done)
}

/// Removes a deleted namespace once it has no workloads. Its secrets stay until then, for the tasks
/// that are stopping.
pub(super) fn finish_deletion(state: &mut State, name: &str) {
    if !state.namespace(name).is_some_and(|object| object.deleting)
        || state.workloads_in(name).next().is_some()
    {
        return;
    }

    let is_inside =
        |id: &&SecretId| id.kind != SecretKind::Registry && namespace::of(&id.name) == name;
    for id in
        state.secrets().map(|secret| &secret.id).filter(is_inside).cloned().collect::<Vec<_>>()
    {
        state.remove_secret(&id);
        state.info(&id.to_string(), "Deleted", "its namespace was deleted");
    }

    let inside =
        state.objects().iter().filter(|(_, object)| object.definition.namespace() == Some(name));
    for key in inside.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        state.remove_object(&key);
        state.info(&key, "Deleted", format!("{key} was removed"));
    }

    users::unbind(state, name);
}
