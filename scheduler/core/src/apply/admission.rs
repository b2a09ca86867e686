//! Admission: the checks of what namespaces share. They compare the state before a command with the
//! state that it would produce, so they hold for every command, and the order of a transaction's
//! steps doesn't matter.
//!
//! Only what a command adds is refused. A limit that was lowered stops nothing, and blocks no
//! clean-up.

mod conflicts;
mod policy;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use dray_model::checkpoint::CheckpointOrigin;
use dray_model::limits::{CLUSTER_BYTES_MAX, TASK_SECRET_BYTES_MAX};
use dray_model::policy::NamespacePolicy;
use dray_model::spec::WorkloadSpec;
use dray_model::{TaskId, Workload, WorkloadName, namespace};

use super::namespaces::check_namespaces_open;
use crate::command::Op;
use crate::outcome::{Change, OpResult};
use crate::quota;
use crate::refusal::Refusal;
use crate::state::{Claim, State};

/// Applies `op`, unless its result is refused.
pub(super) fn admit(
    state: &mut State,
    op: &Op,
    apply: fn(&mut State, &Op) -> OpResult,
) -> OpResult {
    // A namespace's *footprint* is its recorded usage, which the limits are compared with. An
    // exempt operation skips the checks, but must update the footprints too.
    if is_exempt(op) {
        let result = apply(state, op);
        state.update_footprints();
        return result;
    }

    // Nothing may be added to a namespace that doesn't exist or is being deleted.
    check_namespaces_open(state, op)?;
    // Apply the operation to a copy, so that a refusal leaves the state unchanged.
    let mut after = state.clone();
    let reply = apply(&mut after, op)?;
    after.update_footprints();

    check_workloads(state, &after, op)?;
    check_totals(state, &after)?;
    check_new_checkpoints(state, &after)?;

    *state = after;
    Ok(reply)
}

/// Checks the result of an automatic rollback. A tenant can make a revision fail, so the policy
/// binds it wherever a tenant may change workloads.
pub(super) fn check_rollback(
    before: &State,
    after: &State,
    name: &WorkloadName,
) -> Result<(), Refusal> {
    let namespace = name.namespace();
    if before.has_tenant_operator(namespace) {
        let old = &before.require_workload(name)?.spec;
        policy::check_workload(
            policy_of(before, namespace),
            Some(old),
            after.require_workload(name)?,
        )?;
    }

    quota::check(before, after, namespace)
}

/// Checks that a namespace's policy leaves room for another checkpoint or image. Its size isn't
/// known beforehand, so the last one may exceed the limit.
///
/// # Errors
/// Fails if the namespace has reached its `maxArtifactSize`.
pub fn check_artifact_room(state: &State, namespace: &str) -> Result<(), Refusal> {
    policy::check_artifacts(namespace, policy_of(state, namespace), state.artifact_bytes(namespace))
}

/// Like [`check_artifact_room`], for a periodic checkpoint. It is about to replace an older one,
/// which therefore doesn't count. A tenant may have scheduled it, so the policy binds wherever a
/// tenant may change workloads.
pub(super) fn check_periodic_checkpoint(state: &State, task: &TaskId) -> Result<(), Refusal> {
    let namespace = task.namespace();
    if !state.has_tenant_operator(namespace) {
        return Ok(());
    }

    let older = state
        .checkpoints()
        .values()
        .filter(|older| older.subject.task == *task && older.reason == CheckpointOrigin::Policy);
    let replaced_bytes =
        older.filter_map(|older| Some(older.file.as_ref()?.size_bytes)).max().unwrap_or(0);
    let used_bytes = state.artifact_bytes(namespace).saturating_sub(replaced_bytes);

    policy::check_artifacts(namespace, policy_of(state, namespace), used_bytes)
}

/// Images are checked before their pull instead. A node that has stored one keeps it, so it must be
/// recorded.
fn check_new_checkpoints(before: &State, after: &State) -> Result<(), Refusal> {
    if !before.is_tenant_acting() {
        return Ok(());
    }

    for change in after.changes() {
        if let Change::Checkpoint(name) = change
            && before.checkpoint(name).is_none()
        {
            check_artifact_room(before, name.namespace())?;
        }
    }
    Ok(())
}

/// Whether an operation skips admission, because it only carries out what was admitted before,
/// follows a change of the nodes, or recovers from a failure. Such an operation can add tasks of
/// daemons and copies of volumes, and must succeed even if their namespace is at its limits.
fn is_exempt(op: &Op) -> bool {
    if let Op::IfMatch { op, .. } = op {
        return is_exempt(op);
    }

    let is_planned = matches!(
        op,
        Op::Batch { .. }
            | Op::Place { .. }
            | Op::StartRun { .. }
            | Op::FailUpdate { .. }
            | Op::RecordEvent { .. }
    );

    let is_about_nodes = matches!(
        op,
        Op::Report(_)
            | Op::RegisterNode { .. }
            | Op::LabelNode { .. }
            | Op::TaintNode { .. }
            | Op::DeleteNode { .. }
            | Op::ChangeTrust(_)
            | Op::RecordVolumes { .. }
    );

    let is_recovery =
        matches!(op, Op::FailOver { .. } | Op::ForceFailover { .. } | Op::ResumeCluster { .. });
    is_planned || is_about_nodes || is_recovery
}

/// Checks the policy's totals and the quota of each namespace that the command has changed, and the
/// size of the whole cluster's state.
fn check_totals(before: &State, after: &State) -> Result<(), Refusal> {
    // A change displays as `KIND/NAME`, from which `of_object` derives the object's namespace.
    let changed: BTreeSet<String> = after.changes().iter().map(Change::to_string).collect();
    let namespaces: BTreeSet<&str> =
        changed.iter().filter_map(|object| namespace::of_object(object)).collect();

    for name in namespaces {
        if let Some(policy) = policy_if_tenant_acts(before, name) {
            policy::check_footprint(
                name,
                policy,
                before.namespace_footprint(name),
                after.namespace_footprint(name),
            )?;
        }
        quota::check(before, after, name)?;
    }

    // A cluster that is over the limit already may stay so, but not grow.
    if after.cluster_footprint().bytes > before.cluster_footprint().bytes.max(CLUSTER_BYTES_MAX) {
        return Err(Refusal::ClusterFull);
    }
    Ok(())
}

/// Checks each workload that the command has changed, or that uses a secret that it has changed.
fn check_workloads(before: &State, after: &State, op: &Op) -> Result<(), Refusal> {
    let mut names = BTreeSet::new();
    for change in after.changes() {
        if let Change::Workload(name) = change {
            names.insert(name);
        } else if let Change::Secret(id) = change {
            names.extend(after.claimants(&Claim::Secret(*id.clone())).map(|user| &user.name));
        }
    }

    let mut refusals = BTreeMap::new();
    for name in names {
        if let Some(workload) = after.workload(name)
            && let Err(refusal) = check_workload(before, after, workload)
        {
            refusals.insert(name, refusal);
        }
    }

    // In a transaction, each refusal names the step that has caused it.
    blame(op, refusals)
}

/// Checks the size of a workload's secrets and, if its spec has changed, its namespace's policy and
/// its conflicts with other workloads.
fn check_workload(before: &State, after: &State, workload: &Workload) -> Result<(), Refusal> {
    let old = before.workload(&workload.name).map(|old| &old.spec);

    let bytes = secret_bytes(after, &workload.spec);
    // A workload that is over the limit already may stay so, but not grow.
    if bytes > TASK_SECRET_BYTES_MAX && old.is_none_or(|old| bytes > secret_bytes(before, old)) {
        let problem = format!(
            "each task of workload {} would get {} KiB of secrets and configs, but the fixed \
             limit is {} KiB",
            workload.name,
            bytes >> 10,
            TASK_SECRET_BYTES_MAX >> 10
        );
        return Err(Refusal::invalid("spec.template", problem));
    }

    if old == Some(&workload.spec) {
        return Ok(());
    }

    // The policy comes first, because a conflict reveals another namespace's names.
    if let Some(policy) = policy_if_tenant_acts(before, workload.name.namespace()) {
        policy::check_workload(policy, old, workload)?;
    }
    conflicts::check(after, old, workload)
}

/// Returns about how much of a node's memory a task's secrets take.
fn secret_bytes(state: &State, spec: &WorkloadSpec) -> usize {
    const PAGE_BYTES: usize = 4096;

    let values = spec
        .template
        .sources()
        .filter_map(|source| Some(source.select(&state.secret(&source.id)?.values)));
    // The ciphertext is in base64.
    values.flatten().map(|(_, value)| PAGE_BYTES.max(value.ciphertext.len() / 4 * 3)).sum()
}

/// Returns a namespace's policy, if that binds the author of the current command.
fn policy_if_tenant_acts<'a>(state: &'a State, namespace: &str) -> Option<&'a NamespacePolicy> {
    state.is_tenant_acting().then(|| policy_of(state, namespace))
}

fn policy_of<'a>(state: &'a State, namespace: &str) -> &'a NamespacePolicy {
    static RESTRICTED: NamespacePolicy = NamespacePolicy::RESTRICTED;
    state.namespace_spec(namespace).map_or(&RESTRICTED, |spec| &spec.policy)
}

/// Attributes the refusals of workloads to the steps of `op` that apply them.
///
/// # Errors
/// Fails unless `refusals` is empty.
pub fn blame(op: &Op, mut refusals: BTreeMap<&WorkloadName, Refusal>) -> Result<(), Refusal> {
    let mut of_steps = Vec::new();
    if let Op::Transaction { steps } = op {
        for (index, step) in steps.iter().enumerate() {
            if let Some(refusal) = step.applied_workload().and_then(|name| refusals.remove(name)) {
                of_steps.push((index, refusal));
            }
        }
    }

    match refusals.pop_first() {
        Some((_, refusal)) => Err(refusal),
        None if of_steps.is_empty() => Ok(()),
        None => Err(Refusal::Transaction { refusals: of_steps }),
    }
}
