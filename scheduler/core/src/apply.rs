//! Applies commands to the replicated state. Deterministic: the same state and command produce the same
//! outcome on every scheduler.
//!
//! Every precondition is checked here even if the proposer already checked it, because other entries may have
//! been committed in between. Each function validates before it writes, so a refused command changes nothing.
//!
//! **Task ownership** changes in only two places: [`tasks::place`] (an unowned task is assigned to a node)
//! and [`report`] (a migration commits, from source to target). Both issue a fencing epoch that was never
//! used before.

mod abort;
mod balancing;
mod checkpoints;
mod copies;
mod daemons;
mod departure;
mod difference;
mod failover;
mod growth;
mod hold;
mod images;
mod jobs;
mod levels;
mod migrations;
mod network;
mod nodes;
mod pause;
mod report;
mod secrets;
mod tasks;
mod unknown_volumes;
mod updates;
mod volumes;
mod workloads;

pub use unknown_volumes::plan_record_volumes;

use crate::codec::digest_of;
use crate::command::{Command, Op};
use crate::outcome::{Outcome, Reply};
use crate::place::Aim;
use crate::refusal::Refusal;
use crate::state::{Known, State};
use checkpoints::{Imported, Wanted};
use dray_model::event::Level as Severity;

/// Applies the command in the log entry at `index`.
pub fn apply(state: &mut State, index: u64, command: &Command) -> Outcome {
    state.begin(index, command.now_ms);
    state.set_user(command.by.clone());
    let result = match &command.request_id {
        Some(id) => apply_once(state, id, &command.op),
        None => apply_op(state, &command.op),
    };
    state.set_user(None);
    let changes = state.take_changes();
    let concerned = state.take_concerned();
    Outcome { result, changes, concerned }
}

/// Whether a node's report contains nothing new. Every node reports its full state after an election, which
/// would otherwise cost one log entry per node.
pub fn is_known(state: &State, op: &Op) -> bool {
    let Op::Report { node, session: _, tasks, migrations, images, checkpoints, all_checkpoints, .. } = op
    else {
        return false;
    };
    let Op::Report { discarded_volumes, copies, disk_pressure, .. } = op else { return false };
    migrations.is_empty()
        && discarded_volumes.is_empty()
        && copies.is_empty()
        && disk_pressure.is_none_or(|now| state.node(node).is_some_and(|node| node.disk_pressure == now))
        && tasks.iter().all(|report| report::is_known(state, node, report))
        && images.iter().all(|report| images::is_known(state, node, report))
        && checkpoints.iter().all(|report| checkpoints::is_known(state, node, report))
        && !(*all_checkpoints && checkpoints::unnamed(state, node, checkpoints).next().is_some())
}

/// Removes the items that don't concern the reporting node from a report, so that they never reach the log.
pub fn drop_foreign(state: &State, op: &mut Op) {
    let Op::Report { node, tasks, migrations, images, .. } = op else { return };
    let node = &*node;
    tasks.retain(|report| state.task(&report.task).is_some_and(|task| task.node.as_ref() == Some(node)));
    migrations.retain(|report| {
        state.migration(report.migration).is_some_and(|m| m.source == *node || m.target == *node)
    });
    images.retain(|report| images::key(state, report).is_some());
}

/// Applies an entry without a command, such as the no-op that Raft appends at the start of a term.
pub fn apply_nothing(state: &mut State, index: u64) {
    state.begin(index, 0);
}

fn apply_once(state: &mut State, id: &str, op: &Op) -> Result<Reply, Refusal> {
    let digest = digest_of(&op.as_asked());
    match state.requests().look_up(id, digest) {
        Known::Repeated(reply) => return Ok(reply.clone()),
        Known::Reused => return Err(Refusal::RequestIdReused { id: id.to_owned() }),
        Known::New => {}
    }
    let reply = apply_op(state, op)?;
    state.requests_mut().remember(id, digest, reply.clone());
    Ok(reply)
}

/// Applies a batch of independent operations. Refused operations have no effect and are skipped.
fn apply_steps(state: &mut State, steps: &[Op]) -> Reply {
    let done = steps.iter().filter(|step| apply_op(state, step).is_ok()).count();
    Reply::Steps { done: u32::try_from(done).unwrap_or(u32::MAX) }
}

#[expect(clippy::too_many_lines, reason = "a table: one line for each kind of entry")]
fn apply_op(state: &mut State, op: &Op) -> Result<Reply, Refusal> {
    hold::check_allows(state, op)?;
    match op {
        Op::ApplyWorkload { name, labels, spec, etag } => {
            workloads::apply(state, name, labels, spec, etag.as_deref())
                .map(|reply| secrets::catch_up(state, name, reply))
        }
        Op::ScaleWorkload { name, replicas, etag } => {
            workloads::scale(state, name, *replicas, etag.as_deref())
        }
        Op::RestartWorkload { name, etag } => workloads::restart(state, name, etag.as_deref()),
        Op::DeleteWorkload { name, etag, volumes } => {
            workloads::delete(state, name, etag.as_deref(), *volumes)
        }
        Op::DeleteVolume { id } => volumes::delete(state, id),
        Op::AttachVolume { id, to } => volumes::attach(state, id, to),
        Op::ImportVolume { node, volumes } => volumes::import(state, node, volumes),
        Op::ForceFailover { task } => failover::force(state, task),
        Op::MoveVolume { id, node } => failover::request_move(state, id, node),
        Op::PromoteReplica { id } => failover::promote(state, id),
        Op::NoteReplicationError { id, reason } => copies::note_error(state, id, reason),
        Op::CopyVolume { id, node } => copies::begin(state, id, node),
        Op::EndCopy { id } => copies::end(state, id),
        Op::TakeOver { task } => failover::take_over(state, task),
        Op::RemoveWorkload { name } => workloads::remove(state, name),
        Op::UndoWorkload { name, to, etag } => updates::undo(state, name, *to, etag.as_deref()),
        Op::HoldUpdate { name, paused } => updates::hold(state, name, *paused),
        Op::BeginRun { workload, due_ms } => jobs::begin(state, workload, *due_ms),
        Op::SkipRun { workload, due_ms, why } => jobs::skip(state, workload, *due_ms, why),
        Op::EndRun { workload, revision, failure } => {
            jobs::end(state, workload, *revision, failure.as_deref())
        }
        Op::SettleUpdate { workload, revision } => updates::settle(state, workload, *revision),
        Op::FailUpdate { workload, revision, failure } => updates::fail(state, workload, *revision, failure),
        Op::RecordEvent { object, reason, message } => {
            state.event(Severity::Info, object.clone(), reason, message.clone());
            Ok(Reply::Done)
        }
        Op::LabelNode { node, changes } => nodes::label(state, node, changes),
        Op::RecordWarnings { node, session, warnings } => nodes::warn(state, node, *session, warnings),
        Op::NoteSilence { node, session, silent } => nodes::note_silence(state, node, *session, *silent),
        Op::SettleDrain { node, blocked } => nodes::settle_drain(state, node, blocked),
        Op::Cordon { node } => nodes::cordon(state, node),
        Op::Uncordon { node } => nodes::uncordon(state, node),
        Op::Drain { node } => nodes::drain(state, node),
        Op::RegisterNode { name, about } => nodes::register(state, name, about),
        Op::DeleteNode { node, force } => departure::delete(state, node, *force),
        Op::RemoveNode { node } => departure::remove(state, node),
        Op::RaiseLevel { to } => levels::raise(state, *to),
        Op::TestNextLevel => Ok(Reply::Done),
        Op::ChooseCouncil { members } => levels::choose_council(state, members),
        Op::SettleCouncil { since } => levels::settle_council(state, *since),
        Op::Steps { steps } => Ok(apply_steps(state, steps)),
        Op::LoseNode { node, session } => nodes::lose(state, node, *session),
        Op::ImportImage { node, reference, digest, size_bytes } => {
            images::import(state, node, reference, digest, *size_bytes)
        }
        Op::DeleteImage { reference } => images::delete(state, reference),
        Op::PutSecret { id, values, mode, deferred, project } => {
            secrets::put(state, &secrets::Put { id, given: values, mode: *mode, deferred, project })
        }
        Op::DeleteSecret { id } => secrets::delete(state, id),
        Op::CreateMigration { tasks, target, overrides, reason, chosen } => {
            let aim = match (target, chosen) {
                (Some(target), _) => Aim::At(target),
                (None, Some(chosen)) => Aim::Chosen(chosen),
                (None, None) => Aim::Best,
            };
            migrations::create(state, tasks, aim, overrides, reason)
        }
        Op::Rebalance { trigger, chosen } => migrations::rebalance(state, chosen, *trigger),
        Op::ConfigureBalancer { mode, eagerness, quiet_hours } => {
            balancing::configure(state, *mode, *eagerness, quiet_hours.as_deref())
        }
        Op::TaintNode { node, add, remove } => nodes::taint(state, node, add, remove),
        Op::Preempt(preemption) => balancing::preempt(state, preemption),
        Op::Autoscale { name, etag, replicas, reason } => {
            workloads::scale(state, name, *replicas, Some(etag))
                .inspect(|_| workloads::note(state, name, "Autoscaled", reason.clone()))
        }
        Op::ReserveMigration { id, limits, link_limit } => {
            migrations::reserve(state, *id, limits, *link_limit)
        }
        Op::ForceMigration { id } => migrations::force(state, *id),
        Op::AbortMigration { id, failure } => migrations::abort(state, *id, failure),
        Op::Report {
            node,
            session,
            tasks,
            migrations,
            images,
            checkpoints,
            all_checkpoints,
            discarded_volumes,
            copies,
            disk_pressure,
        } => {
            nodes::check_session(state, node, *session)?;
            volumes::discarded(state, node, discarded_volumes);
            copies::news(state, node, copies);
            disk_pressure.iter().for_each(|now| nodes::note_disk_pressure(state, node, *now));
            if *all_checkpoints {
                checkpoints::forget_unnamed(state, node, checkpoints);
            }
            report::report(state, node, tasks, migrations, images, checkpoints)
        }
        Op::CreateCheckpoint { task, name, leave_running, base, origin } => {
            let (name, base) = (name.as_ref(), base.as_ref());
            let (leave_running, origin) = (*leave_running, *origin);
            checkpoints::create(state, &Wanted { task, name, leave_running, base, origin })
        }
        Op::DeleteCheckpoint { name } => checkpoints::delete(state, name),
        Op::RestoreCheckpoint { name, as_workload } => {
            checkpoints::restore(state, name, as_workload.as_ref())
        }
        Op::ImportCheckpoint { node, name, subject, file, figures, needs } => {
            checkpoints::import(state, node, name, &Imported { subject, file, figures, needs })
        }
        Op::FailCheckpoint { name, failure } => checkpoints::give_up(state, name, failure),
        Op::ReleaseFiles => checkpoints::release(state),
        Op::CreateTask { workload, slot } => tasks::create(state, workload, *slot),
        Op::Place { task, node } => tasks::place(state, task, node),
        Op::PauseTask { task, paused } => pause::set(state, task, *paused),
        Op::StopTask { task } => tasks::stop_planned(state, task),
        Op::RemoveTask { task } => tasks::remove(state, task),
        Op::HoldCluster { node, seen } => hold::begin(state, node, *seen),
        Op::RecordVolumes { node, volumes } => unknown_volumes::record(state, node, volumes),
        Op::ResumeCluster => hold::resume(state),
        // Handled by the Raft replica; no effect on the state.
        Op::TakeSnapshot | Op::Compare { .. } => Ok(Reply::Done),
    }
}

/// Refuses a stale command. `what` is the precondition that held when the command was planned and no longer
/// does.
fn overtaken(what: String) -> Refusal {
    Refusal::Overtaken { what }
}
