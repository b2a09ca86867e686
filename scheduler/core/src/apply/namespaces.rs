//! Keeps objects out of namespaces that are gone, and deletes namespaces.
//!
//! ```text
//! exists --delete--> deleting: its workloads stop --the last one is removed--> gone, with all else in it
//! ```

use super::{users, workloads};
use crate::command::Op;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::object::user::Role;
use dray_model::object::{ObjectSpec, StoredObject};
use dray_model::secret::{SecretId, SecretKind};
use dray_model::{CheckpointPhase, namespace};
use std::collections::BTreeSet;

/// Refuses an operation that adds something to a namespace that doesn't exist or is being deleted.
pub(super) fn check_all_open(state: &State, op: &Op) -> Result<(), Refusal> {
    for name in added_to(op) {
        if state.namespace(name).is_some() || !creates(op, name) {
            check_open(state, name)?;
        }
    }
    Ok(())
}

/// Refuses a namespace that doesn't exist or is being deleted.
pub fn check_open(state: &State, name: &str) -> Result<(), Refusal> {
    match state.namespace(name) {
        None => Err(Refusal::UnknownNamespace { name: name.into() }),
        Some(object) if object.deleting => Err(Refusal::NamespaceBeingDeleted { name: name.into() }),
        Some(_) => Ok(()),
    }
}

fn creates(op: &Op, name: &str) -> bool {
    matches!(op, Op::PutObject(object) if object.spec.kind() == ObjectSpec::NAMESPACE && object.name == name)
        || op.nested().iter().any(|step| creates(step, name))
}

/// Returns the namespaces to which a user's operation may add objects, requests or roles.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other operations add nothing, or are the planner's")]
fn added_to(op: &Op) -> BTreeSet<&str> {
    match op {
        Op::IfMatch { .. } | Op::Transaction { .. } => op.nested().iter().flat_map(added_to).collect(),
        Op::ApplyWorkload { name, .. }
        | Op::ScaleWorkload { name, .. }
        | Op::RestartWorkload { name }
        | Op::UndoWorkload { name, .. } => [name.namespace()].into(),
        Op::PutSecret(write) if write.id.kind != SecretKind::Registry => {
            [namespace::of(&write.id.name)].into()
        }
        Op::PutObject(object) => {
            let bound = object.spec.as_user().into_iter().flat_map(|user| user.namespaces(Role::Metrics));
            bound.chain(object.namespace()).collect()
        }
        Op::AttachVolume { to, .. } => [to.task.namespace()].into(),
        Op::ImportVolume { volumes, .. } => volumes.iter().map(|volume| volume.id.task.namespace()).collect(),
        Op::CreateCheckpoint(request) => [request.task.namespace()].into(),
        Op::ImportCheckpoint(imported) => [imported.name.namespace()].into(),
        Op::RestoreCheckpoint { name, .. } => [name.namespace()].into(),
        _ => BTreeSet::new(),
    }
}

/// Refuses a request whose `field` names something outside the namespace of the object that it is about.
pub(super) fn check_within(field: &str, name: &str, own: &str) -> Result<(), Refusal> {
    if namespace::of(name) == own {
        return Ok(());
    }
    let problem =
        format!("{name} is not in the namespace {own}; export and import copy data between namespaces");
    Err(Refusal::invalid(field, problem))
}

/// Starts deleting a namespace, unless that would delete data.
pub(super) fn delete(state: &mut State, object: StoredObject) -> OpResult {
    let (name, key) = (object.definition.name.clone(), object.definition.key());
    if name == namespace::DEFAULT {
        return Err(Refusal::invalid("name", "the default namespace can't be deleted"));
    }
    let volumes = state.volumes_in(&name).map(|volume| format!("volume/{}", volume.id));
    let checkpoints =
        state.checkpoints().values().filter(|one| !one.deleted && one.phase != CheckpointPhase::Failed);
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
    for workload in state.workloads_in(&name).map(|workload| workload.name.clone()).collect::<Vec<_>>() {
        workloads::delete(state, &workload, false)?;
    }
    finish_deletion(state, &name);
    Ok(Reply::Done)
}

/// Removes a deleted namespace once it has no workloads. Its secrets stay until then, for the tasks that are stopping.
pub(super) fn finish_deletion(state: &mut State, name: &str) {
    if !state.namespace(name).is_some_and(|object| object.deleting)
        || state.workloads_in(name).next().is_some()
    {
        return;
    }
    let is_inside = |id: &&SecretId| id.kind != SecretKind::Registry && namespace::of(&id.name) == name;
    for id in state.secrets().map(|secret| &secret.id).filter(is_inside).cloned().collect::<Vec<_>>() {
        state.remove_secret(&id);
        state.info(&id.to_string(), "Deleted", "its namespace was deleted");
    }
    let inside = state.objects().iter().filter(|(_, object)| object.definition.namespace() == Some(name));
    for key in inside.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        state.remove_object(&key);
        state.info(&key, "Deleted", format!("{key} was removed"));
    }
    users::unbind(state, name);
}
