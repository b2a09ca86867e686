//! Stores and deletes declarative objects.

use dray_model::event::EventLevel;
use dray_model::namespace::explicit;
use dray_model::object::{ObjectDefinition, ObjectSpec, StatusEntry, StoredObject};

use super::{namespace_deletion, users};
use crate::command::StatusUpdate;
use crate::outcome::{OpResult, Reply, WorkloadChange};
use crate::refusal::Refusal;
use crate::state::State;
use crate::version::ClusterVersion;
use crate::{backups, floating_ips};

/// Creates or updates an object. An update keeps the object's status.
pub(super) fn put(state: &mut State, definition: &ObjectDefinition) -> OpResult {
    Refusal::check_violations(definition.violations())?;
    if let Some(id) = definition.secret()
        && state.secret(&id).is_none()
    {
        let problem = format!(
            "secret {} not found; create it with `clusterctl secret create {} --from-stdin \
             RESTIC_PASSWORD`",
            id.name,
            explicit(&id.name)
        );
        return Err(Refusal::invalid("spec.secret", problem));
    }

    if let Some(pool) = definition.spec.as_ip_pool() {
        floating_ips::check_pool(state, &definition.name, pool)?;
    }

    let key = definition.key();
    let definition = definition.clone();
    let (change, object) = match state.objects().get(&key) {
        None => (WorkloadChange::Created, new_object(state, definition)),
        Some(old) if old.definition == definition => {
            return Ok(Reply::Object { change: WorkloadChange::Unchanged });
        }
        Some(old) => {
            check_change(state, &old.definition, Some(&definition))?;
            (WorkloadChange::Updated, StoredObject { definition, ..old.clone() })
        }
    };
    state.put_object(object);
    state.info(&key, &format!("{change:?}"), format!("{key} was applied"));

    // A new namespace must not show the events and migrations of an earlier one of the same name.
    if change == WorkloadChange::Created
        && let Some(("namespace", name)) = key.split_once('/')
    {
        state.forget_history(name);
    }

    Ok(Reply::Object { change })
}

fn new_object(state: &State, definition: ObjectDefinition) -> StoredObject {
    let yields_to_public_domain =
        definition.spec.as_namespace().is_some() && state.cluster_version() >= ClusterVersion::V2;
    StoredObject { yields_to_public_domain, ..StoredObject::new(definition, state.clock_ms()) }
}

/// Refuses to change or delete an object if something depends on what it would lose.
fn check_change(
    state: &State,
    old: &ObjectDefinition,
    new: Option<&ObjectDefinition>,
) -> Result<(), Refusal> {
    match old.spec.as_ip_pool() {
        Some(pool) => floating_ips::check_keeps_addresses(
            state,
            pool,
            new.and_then(|new| new.spec.as_ip_pool()),
        ),
        None => users::check_admin_remains(state, old, new),
    }
}

pub(super) fn record_status(state: &mut State, update: &StatusUpdate) -> OpResult {
    let StatusUpdate { key, created_ms, entries, event } = update;
    let object = state.objects().get(key).filter(|object| object.created_ms == *created_ms);
    let mut object = object.cloned().ok_or_else(|| Refusal::UnknownObject { key: key.clone() })?;
    for (name, entry) in entries {
        match entry {
            Some(entry) => object.status.insert(name.clone(), entry.clone()),
            None => object.status.remove(name),
        };
    }

    state.put_object(object);
    match event {
        Some((EventLevel::Info, reason, message)) => state.info(key, reason, message),
        Some((EventLevel::Warning, reason, message)) => state.warn(key, reason, message),
        None => {}
    }

    Ok(Reply::Done)
}

pub(super) fn run_backup_schedule(state: &mut State, key: &String) -> OpResult {
    let object = state.objects().get(key).cloned();
    let mut object = object.ok_or_else(|| Refusal::UnknownObject { key: key.clone() })?;
    let Some(run) = backups::plan_run(state, &object) else {
        return Err(Refusal::invalid("name", format!("{key} matches no volume")));
    };

    object.status.insert(backups::RUN_KEY.into(), StatusEntry::BackupRun(run));
    state.put_object(object);
    state.info(key, "RunRequested", format!("{key} was asked to take its backups now"));

    Ok(Reply::Done)
}

pub(super) fn delete(state: &mut State, key: &String) -> OpResult {
    let object = state
        .objects()
        .get(key)
        .cloned()
        .ok_or_else(|| Refusal::UnknownObject { key: key.clone() })?;
    if object.definition.spec.kind() == ObjectSpec::NAMESPACE {
        return namespace_deletion::delete(state, object);
    }

    check_change(state, &object.definition, None)?;
    state.remove_object(key);
    state.info(key, "Deleted", format!("{key} was removed"));

    Ok(Reply::Done)
}
