//! Keeps objects out of namespaces that are gone.

use std::collections::BTreeSet;

use dray_model::namespace;
use dray_model::object::ObjectSpec;
use dray_model::object::user::Role;
use dray_model::secret::SecretKind;

use crate::command::Op;
use crate::refusal::Refusal;
use crate::state::State;

/// Refuses an operation that adds something to a namespace that doesn't exist or is being deleted.
pub(super) fn check_namespaces_open(state: &State, op: &Op) -> Result<(), Refusal> {
    for name in namespaces_added_to(op) {
        if state.namespace(name).is_some() || !creates(op, name) {
            check_open(state, name)?;
        }
    }
    Ok(())
}

/// Checks that a namespace accepts new objects.
///
/// # Errors
/// `UnknownNamespace` if it doesn't exist, and `NamespaceBeingDeleted` during its deletion.
pub fn check_open(state: &State, name: &str) -> Result<(), Refusal> {
    match state.namespace(name) {
        None => Err(Refusal::UnknownNamespace { name: name.into() }),
        Some(object) if object.deleting => {
            Err(Refusal::NamespaceBeingDeleted { name: name.into() })
        }
        Some(_) => Ok(()),
    }
}

fn creates(op: &Op, name: &str) -> bool {
    matches!(op, Op::PutObject(object)
        if object.spec.kind() == ObjectSpec::NAMESPACE && object.name == name)
        || op.nested().iter().any(|step| creates(step, name))
}

/// Returns the namespaces to which a user's operation may add objects, requests or roles.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "the other operations add nothing, or are the planner's"
)]
fn namespaces_added_to(op: &Op) -> BTreeSet<&str> {
    match op {
        Op::IfMatch { .. } | Op::Transaction { .. } => {
            op.nested().iter().flat_map(namespaces_added_to).collect()
        }
        Op::ApplyWorkload { name, .. }
        | Op::ScaleWorkload { name, .. }
        | Op::RestartWorkload { name }
        | Op::UndoWorkload { name, .. } => [name.namespace()].into(),
        Op::PutSecret(write) if write.id.kind != SecretKind::Registry => {
            [namespace::of(&write.id.name)].into()
        }
        Op::PutObject(object) => {
            // `Metrics` is the lowest role, so this selects every namespace in which the user has a
            // role.
            let with_roles =
                object.spec.as_user().into_iter().flat_map(|user| user.namespaces(Role::Metrics));
            with_roles.chain(object.namespace()).collect()
        }
        Op::AttachVolume { to, .. } => [to.task.namespace()].into(),
        Op::ImportVolume { volumes, .. } => {
            volumes.iter().map(|volume| volume.id.task.namespace()).collect()
        }
        Op::CreateCheckpoint(request) => [request.task.namespace()].into(),
        Op::ImportCheckpoint(imported) => [imported.name.namespace()].into(),
        Op::RestoreCheckpoint { name, .. } => [name.namespace()].into(),
        _ => BTreeSet::new(),
    }
}

/// Refuses a request whose `field` names something outside the namespace of the object that it is
/// about.
pub(super) fn check_within(field: &str, name: &str, own: &str) -> Result<(), Refusal> {
    if namespace::of(name) == own {
        return Ok(());
    }
    let problem = format!(
        "{name} is not in the namespace {own}; export and import copy data between namespaces"
    );
    Err(Refusal::invalid(field, problem))
}
