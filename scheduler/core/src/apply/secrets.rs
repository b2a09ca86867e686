//! Stores and deletes secrets, and propagates changed values to workloads. Values are already
//! encrypted.

use std::collections::BTreeSet;

use dray_model::secret::{OnChange, PutMode, SealedValue, SealedValues, SecretId};
use dray_model::spec::Template;
use dray_model::update::RevisionOrigin;
use dray_model::validate::{SECRET_BYTES_MAX, SECRET_KEYS_MAX};
use dray_model::{Workload, WorkloadName};

use super::revisions::put_revision;
use super::workloads::updated;
use crate::command::SecretWrite;
use crate::outcome::OpResult;
use crate::outcome::{Reply, WorkloadChange};
use crate::refusal::Refusal;
use crate::state::{Claim, State};

/// Maximum stored size of a secret, allowing for base64 encoding, keys, nonces and tags.
const STORED_BYTES_MAX: usize = SECRET_BYTES_MAX * 3 / 2;

/// A secret's encrypted values before and after an update.
struct SecretChange<'a> {
    id: &'a SecretId,
    old: &'a SealedValues,
    new: &'a SealedValues,
}

impl SecretChange<'_> {
    /// Returns the task template with its references to this secret pinned to the new values. Only
    /// references whose `onChange` policy equals `which` are changed.
    fn repinned(&self, template: &Template, which: OnChange) -> Template {
        template.with_pins(|source, on_change| {
            let old = source.fingerprint(self.old);
            let new = source.fingerprint(self.new);
            if source.id == *self.id && on_change == which && old != new {
                new.or(source.pin)
            } else {
                source.pin
            }
        })
    }
}

/// Creates, replaces or merges into a secret, and propagates a change to the workloads that use it.
pub(super) fn put(state: &mut State, request: &SecretWrite) -> OpResult {
    let SecretWrite { id, values: given, mode, deferred, project } = request;
    let stored = state.secret(id).map(|secret| secret.values.clone());
    let exists = stored.is_some();
    let old = stored.unwrap_or_default();

    let mut new = match mode {
        PutMode::Create if exists => return Err(Refusal::SecretExists { id: id.clone() }),
        PutMode::Merge if !exists => return Err(Refusal::UnknownSecret { id: id.clone() }),
        PutMode::Create | PutMode::Replace => SealedValues::new(),
        PutMode::Merge => old.clone(),
    };

    // A value that is written again unchanged keeps the time of its last change. Encryption is
    // deterministic, so equal ciphertexts mean equal values.
    for (key, value) in given {
        let changed_ms = match old.get(key) {
            Some(previous) if previous.ciphertext == value.ciphertext => previous.changed_ms,
            Some(_) | None => state.clock_ms(),
        };
        new.insert(key.clone(), SealedValue { changed_ms, ..value.clone() });
    }

    check_size(&new)?;
    if exists && old == new {
        return Ok(Reply::Secret { change: WorkloadChange::Unchanged, effects: Vec::new() });
    }

    let change = if exists { WorkloadChange::Updated } else { WorkloadChange::Created };
    state.put_secret(id, project, new.clone());
    state.info(&id.to_string(), &format!("{change:?}"), format!("keys: {}", new.len()));

    let effects = propagate_change(state, &SecretChange { id, old: &old, new: &new }, deferred);
    // A secret keeps its old values while templates refer to them. The propagation may have removed
    // the last such references.
    state.prune_previous_values(id);
    Ok(Reply::Secret { change, effects })
}

pub(super) fn delete(state: &mut State, id: &SecretId) -> OpResult {
    state.secret(id).ok_or_else(|| Refusal::UnknownSecret { id: id.clone() })?;
    let users = state.users_of_secret(id);
    if !users.is_empty() {
        return Err(Refusal::SecretInUse { id: id.clone(), users: users.join(", ") });
    }

    state.remove_secret(id);
    state.info(&id.to_string(), "Deleted", "all values were deleted");
    Ok(Reply::Done)
}

/// Updates a just-applied workload to the current secret values if it is still pinned to older
/// ones, which happens if the revision for a secret change was deferred or rolled back. Returns the
/// reply to the whole apply request.
pub(super) fn refresh_pins(state: &mut State, name: &WorkloadName, reply: Reply) -> Reply {
    let Some(workload) = state.workload(name) else { return reply };
    if workload.spec.kind.is_job() || workload.spec.template.sources().next().is_none() {
        return reply;
    }

    let Some(present) = state.template(name, workload.revision) else { return reply };
    let template = state.with_secrets_pinned(&present.without_pins());
    let workload = workload.clone();
    let is_revised = revise_if_changed(state, &workload, template).is_some();

    if is_revised && let Reply::Workload { change: WorkloadChange::Unchanged, warnings, .. } = reply
    {
        return updated(warnings);
    }
    reply
}

/// Checks a secret's total size. The per-request limit is not enough, because keys can be added one
/// request at a time.
fn check_size(values: &SealedValues) -> Result<(), Refusal> {
    if values.len() > SECRET_KEYS_MAX {
        return Err(Refusal::invalid(
            "data",
            format!("has more than {SECRET_KEYS_MAX} keys together with the existing ones"),
        ));
    }

    if values.iter().map(|(key, value)| key.len() + value.ciphertext.len()).sum::<usize>()
        <= STORED_BYTES_MAX
    {
        return Ok(());
    }
    let problem = format!("exceeds {} KiB together with the existing keys", SECRET_BYTES_MAX >> 10);
    Err(Refusal::invalid("data", problem))
}

/// Propagates a secret change to the workloads that use it. Returns a message for each effect.
///
/// A template is *pinned* to the values that its tasks get. References with `onChange: update` are
/// pinned to the new values in place, and those with `onChange: restart` in a new revision. The
/// `deferred` workloads get no new revision now.
fn propagate_change(
    state: &mut State,
    change: &SecretChange<'_>,
    deferred: &BTreeSet<WorkloadName>,
) -> Vec<String> {
    let users = state.claimants(&Claim::Secret(change.id.clone()));
    let users: Vec<Workload> = users.filter(|workload| !workload.deleting).cloned().collect();
    let mut effects = Vec::new();
    for workload in users {
        let name = &workload.name;
        let is_updated_in_place =
            state.repin_secrets(name, |template| change.repinned(template, OnChange::Update));
        if is_updated_in_place {
            effects.push(format!("workload/{name} receives the updated files without a restart"));
        }

        // Skip a workload whose manifest is about to be applied, by the client (`deferred`) or by
        // the transaction in progress (`is_upcoming`). It then gets one revision for both changes.
        if deferred.contains(name) || state.is_upcoming(name) {
            continue;
        }

        let references = workload.spec.template.sources().filter(|source| source.id == *change.id);
        let removed: BTreeSet<String> = references
            .filter(|source| source.fingerprint(change.new).is_none())
            .map(|source| source.reference())
            .collect();
        for key in removed {
            effects
                .push(format!("workload/{name} keeps the last value of {key}, which was removed"));
        }

        if let Some(current) = state.template(name, workload.revision) {
            let template = change.repinned(current, OnChange::Restart);
            effects.extend(revise_if_changed(state, &workload, template));
        }
    }

    effects
}

/// Creates a new workload revision if `template` is pinned to other secret values than the current
/// revision. Returns a message that describes the effect.
fn revise_if_changed(state: &mut State, old: &Workload, template: Template) -> Option<String> {
    let name = &old.name;
    let current = state.template(name, old.revision)?;
    if template == **current {
        return None;
    }

    // A new revision of a job would start another run.
    if old.spec.kind.is_job() {
        return Some(format!("workload/{name} will use the new values in its next run"));
    }

    let revision = old.revision + 1;
    let etag = state.applied().to_string();
    state.put_template(name, revision, template.into());
    put_revision(state, old, Workload { revision, etag, ..old.clone() }, RevisionOrigin::Apply);

    state.info(
        name,
        "Updated",
        format!("revision: {revision}, because a secret or config changed"),
    );

    Some(format!("workload/{name} updated to revision {revision}"))
}
