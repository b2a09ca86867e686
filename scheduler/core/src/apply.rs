//! Applies commands to the replicated state. Deterministic: the same state and command produce the
//! same outcome on every scheduler.
//!
//! Every precondition is checked here even if the proposer already checked it, because other
//! entries may have been committed in between. Each function validates before it writes, so a
//! refused command changes nothing.
//!
//! **Task ownership** changes in only two places: [`tasks::place`] (an unowned task is assigned to
//! a node) and [`migration_progress`] (a migration commits, from source to target). Both issue a
//! fencing epoch that was never used before.

mod abort;
mod admission;
mod adoption;
mod balancing;
mod checkpoint_restore;
mod checkpoints;
mod cluster_version;
mod daemons;
mod draining;
mod failover;
mod hold;
mod image_volumes;
mod images;
mod jobs;
mod maintenance;
mod membership;
mod migration_progress;
mod migrations;
mod namespace_deletion;
mod namespaces;
mod network;
mod node_removal;
mod nodes;
mod objects;
mod pause;
mod report;
mod restart;
mod revisions;
mod secret_checks;
mod secrets;
mod spec_diff;
mod tasks;
mod transaction;
mod trust;
mod unknown_volumes;
mod updates;
mod users;
mod volume_bases;
mod volume_expansion;
mod volume_replicas;
mod volumes;
mod workloads;
mod written_data;

pub use admission::{blame, check_artifact_room};
pub use hold::plan_record_held_node;
pub use namespace_deletion::{check_namespace_has_no_data, check_namespace_is_empty};
pub use namespaces::check_open as check_namespace;
pub use network::check_may_join_unencrypted;
pub use spec_diff::changed_object_fields;
pub use unknown_volumes::plan_record_volumes;
pub use volumes::assume_reassigned;

use crate::command::{Command, NodeReport, Op, Precondition};
use crate::hash::digest_of;
use crate::outcome::{Change, OpResult, Outcome, Reply};
use crate::place::TargetSelection;
use crate::refusal::Refusal;
use crate::state::{AppliedRequest, State};
use crate::version::ClusterVersion;

/// Applies the command in the Raft log entry at `index` to the replicated state.
pub fn apply(state: &mut State, index: u64, command: &Command) -> Outcome {
    state.begin(index, command.now_ms);
    state.set_user(command.by.clone());
    let result = match &command.request_id {
        Some(id) => apply_once(state, id, command),
        None => apply_command(state, command),
    };
    state.set_user(None);
    // A report, a lost node, an expired lease and a failover can each make a task vacant.
    migration_progress::cancel_work_of_vacant_tasks(state);

    let changes = state.take_changes();
    let affected = state.take_affected();
    Outcome { result, changes, affected }
}

/// Whether a node's status report contains nothing new, and so needs no Raft log entry. Every node
/// reports its full state after an election, which would otherwise cost one entry per node.
pub fn is_redundant(state: &State, op: &Op) -> bool {
    let Op::Report(report) = op else { return false };
    let NodeReport { node, tasks, images, checkpoints, disk_pressure, .. } = report;
    report.migrations.is_empty()
        && report.discarded_volumes.is_empty()
        && report.replicas.iter().all(|report| volume_replicas::is_redundant(state, node, report))
        && report.failures.as_ref().is_none_or(|now| {
            now.is_empty()
                && state.node(node).is_some_and(|node| node.faults.is_empty() && !node.unprobed)
        })
        && disk_pressure
            .is_none_or(|now| state.node(node).is_some_and(|node| node.disk_pressure == now))
        && tasks.iter().all(|report| report::is_redundant(state, node, report))
        && images.iter().all(|report| images::is_redundant(state, node, report))
        && checkpoints.iter().all(|report| checkpoints::is_redundant(state, node, report))
        && !(report.all_checkpoints
            && checkpoints::unreported(state, node, checkpoints).next().is_some())
}

/// Removes the tasks, migrations and container images that don't concern the reporting node from
/// its status report, so that they never reach the Raft log.
pub fn drop_foreign(state: &State, op: &mut Op) {
    let Op::Report(NodeReport { node, tasks, migrations, images, .. }) = op else { return };
    let node = &*node;
    tasks.retain(|report| {
        state.task(&report.task).is_some_and(|task| task.node.as_ref() == Some(node))
    });
    migrations.retain(|report| {
        state.migration(report.migration).is_some_and(|m| m.source == *node || m.target == *node)
    });
    images.retain(|report| images::key(state, report).is_some());

    // Agents report everything again once the version has risen.
    if state.cluster_version() < ClusterVersion::V2 {
        for image in images {
            image.volumes.clear();
        }
    }
}

/// Applies a Raft log entry without a command, such as the no-op that Raft appends at the start of
/// a term.
pub fn apply_noop(state: &mut State, index: u64) {
    state.begin(index, 0);
}

fn apply_once(state: &mut State, id: &str, command: &Command) -> OpResult {
    let Command { op, by, .. } = command;
    let digest = digest_of(&op.without_choices());
    if let Some(reply) = state.requests_mut().look_up(id, digest)? {
        return Ok(reply.clone());
    }

    let reply = apply_command(state, command)?;
    let request = AppliedRequest {
        id,
        user: by.as_deref().unwrap_or_default(),
        index: state.applied(),
        digest,
    };
    state.requests_mut().remember(request, reply.clone());
    Ok(reply)
}

fn apply_command(state: &mut State, command: &Command) -> OpResult {
    if let Some(expected) = &command.precondition
        && *expected != Precondition::of(state, command.by.as_deref(), &expected.workload)
    {
        return Err(stale_assumption(format!(
            "workload {} and the requesting user are unchanged",
            expected.workload
        )));
    }

    admission::admit(state, &command.op, apply_op)
}

/// Applies a batch of independent operations. Refused operations have no effect and are skipped.
fn apply_batch(state: &mut State, steps: &[Op]) -> Reply {
    let done = steps.iter().filter(|step| apply_op(state, step).is_ok()).count();
    Reply::Batch { done: u32::try_from(done).unwrap_or(u32::MAX) }
}

#[expect(clippy::too_many_lines, reason = "a table: one line for each kind of entry")]
fn apply_op(state: &mut State, op: &Op) -> OpResult {
    hold::check_allowed_by_hold(state, op)?;
    match op {
        Op::IfMatch { object, etag, op } => {
            check_etag(state, object, etag)?;
            apply_op(state, op)
        }
        Op::Transaction { steps } => transaction::apply(state, steps),
        Op::ApplyWorkload { name, labels, spec } => {
            let reply = workloads::apply(state, name, labels, spec)?;
            Ok(secrets::refresh_pins(state, name, reply))
        }
        Op::ScaleWorkload { name, replicas } => workloads::scale(state, name, *replicas),
        Op::RestartWorkload { name } => workloads::restart(state, name),
        Op::DeleteWorkload { name, volumes } => workloads::delete(state, name, *volumes),
        Op::DeleteVolume { id } => volumes::delete(state, id),
        Op::AttachVolume { id, to } => volumes::attach(state, id, to),
        Op::ImportVolume { node, volumes } => volumes::import(state, node, volumes),
        Op::DiscardImport { node, dirs } => volumes::discard_import(state, node, dirs),
        Op::ForceFailover { task } => failover::force(state, task),
        Op::MoveVolume { id, node } => failover::request_move(state, id, node),
        Op::PromoteReplica { id } => failover::promote(state, id),
        Op::RecordReplicationError { id, reason } => {
            volume_replicas::record_error(state, id, reason)
        }
        Op::StartReplication { id, node } => volume_replicas::start(state, id, node),
        Op::DiscardBase { id, node } => volume_bases::discard(state, id, node),
        Op::StopReplication { id } => volume_replicas::stop(state, id),
        Op::FailOver { task } => failover::fail_over(state, task),
        Op::RemoveWorkload { name } => {
            let reply = workloads::remove(state, name)?;
            namespace_deletion::finish_deletion(state, name.namespace());
            Ok(reply)
        }
        Op::UndoWorkload { name, to } => updates::undo(state, name, *to),
        Op::PauseUpdate { name, paused } => updates::set_paused(state, name, *paused),
        Op::StartRun { workload, due_ms } => jobs::start_run(state, workload, *due_ms),
        Op::SkipRun { workload, due_ms, why } => jobs::skip_run(state, workload, *due_ms, why),
        Op::FinishRun { workload, revision, failure } => {
            jobs::finish_run(state, workload, *revision, failure.as_deref())
        }
        Op::CompleteUpdate { workload, revision } => updates::complete(state, workload, *revision),
        Op::FailUpdate { workload, revision, failure } => {
            updates::fail(state, workload, *revision, failure)
        }
        Op::RecordEvent { object, reason, message } => {
            state.info(object, reason, message);
            Ok(Reply::Done)
        }
        Op::LabelNode { node, changes } => nodes::label(state, node, changes),
        Op::RecordWarnings { node, session, warnings } => {
            nodes::record_warnings(state, node, *session, warnings)
        }
        Op::RecordSilence { node, session, silent } => {
            nodes::record_silence(state, node, *session, *silent)
        }
        Op::RecordDrainResult { node, blocked } => {
            draining::record_drain_result(state, node, blocked)
        }
        Op::RecordBlockedByLoad { node, tasks } => {
            draining::record_blocked_by_load(state, node, tasks)
        }
        Op::Cordon { node } => draining::cordon(state, node),
        Op::Uncordon { node } => draining::uncordon(state, node),
        Op::Drain { node } => draining::drain(state, node),
        Op::DrainWithin { node, within, is_shutdown } => {
            draining::drain_within(state, node, *within, *is_shutdown)
        }
        Op::Maintain(change) => maintenance::change(state, change),
        Op::RegisterNode { name, info } => nodes::register(state, name, info),
        Op::DeleteNode { node, force } => node_removal::delete(state, node, *force),
        Op::RemoveNode { node } => node_removal::remove(state, node),
        Op::RaiseClusterVersion { to } => cluster_version::raise(state, *to),
        Op::TestNextVersion => Ok(Reply::Done),
        Op::ChooseWitnesses { members } => cluster_version::choose_witnesses(state, members),
        Op::PruneWitnessSets { since } => cluster_version::prune_witness_sets(state, *since),
        Op::Batch { steps } => Ok(apply_batch(state, steps)),
        Op::ExpireLeases { node, session, lease_ms } => {
            nodes::expire_leases(state, node, *session, *lease_ms)
        }
        Op::MarkNodeOff { node } => nodes::mark_off(state, node),
        Op::MarkNodeLost { node, session } => nodes::mark_lost(state, node, *session),
        Op::ImportImage(image) => images::import(state, image),
        Op::DeleteImage { reference } => images::delete(state, reference),
        Op::PutSecret(request) => secrets::put(state, request),
        Op::DeleteSecret { id } => secrets::delete(state, id),
        Op::PutObject(definition) => objects::put(state, definition),
        Op::RecordStatus(update) => objects::record_status(state, update),
        Op::RunBackupSchedule { key } => objects::run_backup_schedule(state, key),
        Op::DeleteObject { key } => objects::delete(state, key),
        Op::DeleteEmptyNamespace { name } => namespace_deletion::delete_if_empty(state, name),
        Op::CreateToken(token) => users::create_token(state, token),
        Op::RenewToken { user, id } => users::renew_token(state, user, id),
        Op::DeleteToken { user, id } => users::delete_token(state, user, id),
        Op::CreateMigration { tasks, target, overrides, reason, chosen } => {
            let selection = match (target, chosen) {
                (Some(target), _) => TargetSelection::Node(target),
                (None, Some(chosen)) => TargetSelection::Chosen(chosen),
                (None, None) => TargetSelection::Best,
            };
            migrations::create(state, tasks, selection, overrides, reason)
        }
        Op::Rebalance { trigger, chosen } => migrations::rebalance(state, chosen, *trigger),
        Op::ConfigureBalancer { mode, eagerness, quiet_hours } => {
            balancing::configure(state, *mode, *eagerness, quiet_hours.as_deref())
        }
        Op::TaintNode { node, add, remove } => nodes::taint(state, node, add, remove),
        Op::Preempt(preemption) => balancing::preempt(state, preemption),
        Op::Autoscale { name, etag, replicas, reason } => {
            check_etag(state, &Change::Workload(name.clone()), etag)?;
            let reply = workloads::scale(state, name, *replicas)?;
            state.info(name, "Autoscaled", reason);
            Ok(reply)
        }
        Op::ReserveMigration { id, limits, link_limit } => {
            migrations::reserve(state, *id, limits, *link_limit)
        }
        Op::ExtendMigration { id, progress_bytes } => {
            migrations::extend(state, *id, *progress_bytes)
        }
        Op::ForceMigration { id } => migrations::force(state, *id),
        Op::AbortMigration { id, failure } => migrations::abort(state, *id, failure),
        Op::Report(report) => report::apply(state, report),
        Op::CreateCheckpoint(request) => checkpoints::create(state, request),
        Op::DeleteCheckpoint { name } => checkpoints::delete(state, name),
        Op::RestoreCheckpoint { name, as_workload, allow_file_renumbering } => {
            checkpoint_restore::restore(state, name, as_workload.as_ref(), *allow_file_renumbering)
        }
        Op::ImportCheckpoint(imported) => checkpoints::import(state, imported),
        Op::FailCheckpoint { name, failure } => checkpoints::time_out(state, name, failure),
        Op::ReleaseFiles => checkpoints::release_surplus_files(state),
        Op::CreateTask { workload, slot } => tasks::create(state, workload, *slot),
        Op::Place { task, node } => tasks::place(state, task, node),
        Op::PauseTask { task, paused } => pause::set(state, task, *paused),
        Op::RestartTask { task } => restart::apply(state, task),
        Op::StopTask { task } => tasks::stop_planned(state, task),
        Op::RemoveTask { task } => tasks::remove(state, task),
        Op::HoldCluster { node, seen } => hold::start(state, node, *seen),
        Op::RecordVolumes { node, volumes } => unknown_volumes::record(state, node, volumes),
        Op::RecordHeldNode { node, report } => hold::record_report(state, node, report),
        Op::ResumeCluster { ignore_missing_nodes, etag } => {
            hold::resume(state, *ignore_missing_nodes, *etag)
        }
        Op::ChangeMembership(change) => membership::change(state, change),
        Op::ChangeTrust(change) => trust::change(state, change),
        // Handled by the Raft replica; no effect on the state.
        Op::TakeSnapshot | Op::Compare { .. } => Ok(Reply::Done),
    }
}

/// Refuses a command if the object exists with another etag. A missing object passes, because
/// recreating it can't overwrite anything.
fn check_etag(state: &State, object: &Change, given: &str) -> Result<(), Refusal> {
    let Some(current) = state.etag(object).filter(|current| current != given) else {
        return Ok(());
    };
    Err(Refusal::EtagMismatch { object: object.to_string(), given: given.into(), current })
}

/// Builds the refusal for a command that the state has outdated. `what` is the precondition that
/// held when the command was planned and no longer does.
fn stale_assumption(what: String) -> Refusal {
    Refusal::Stale { what }
}
