//! Starts and advances a rolling maintenance. [`crate::maintenance`] decides when.
//!
//! The nodes take *turns*, and each turn is a sequence of *steps*. Entering a step starts a new
//! *attempt*. The leader's changes name the attempt that they were planned for, so that an outdated
//! change is refused.

use std::collections::BTreeSet;

use dray_model::ids::{NodeName, TaskId};
use dray_model::maintenance::{Maintenance, MaintenancePhase, MaintenanceSpec, MaintenanceStep};
use dray_model::node::PlannedOutage;

use super::{draining, stale_assumption};
use crate::command::MaintenanceChange;
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use crate::upgrade::installs_first;

/// Applies a user's or the leader's change to the cluster's one maintenance.
pub(super) fn change(state: &mut State, change: &MaintenanceChange) -> OpResult {
    let next = match change {
        MaintenanceChange::Start { .. } if state.open_maintenance().is_some() => {
            return Err(refusal(
                "another maintenance is in progress; see `clusterctl cluster maintenance`",
            ));
        }
        MaintenanceChange::Start { spec, nodes } => start(state, spec, nodes)?,
        MaintenanceChange::Pause => pause(state, require_open(state)?, "paused by a user"),
        MaintenanceChange::Resume => resume(state, require_open(state)?)?,
        MaintenanceChange::Cancel => cancel(state, require_open(state)?),
        MaintenanceChange::Advance { attempt } => {
            advance(state, require_running(state, *attempt)?)?
        }
        MaintenanceChange::Note { attempt, message } => Maintenance {
            message: message.clone(),
            message_ms: state.clock_ms(),
            ..require_running(state, *attempt)?
        },
        MaintenanceChange::Fail { attempt, message } => {
            fail(state, require_running(state, *attempt)?, message)
        }
    };

    state.set_maintenance(next);
    Ok(Reply::Done)
}

fn require_open(state: &State) -> Result<Maintenance, Refusal> {
    state.open_maintenance().cloned().ok_or_else(|| refusal("no maintenance is in progress"))
}

fn require_running(state: &State, attempt: u64) -> Result<Maintenance, Refusal> {
    match state.open_maintenance() {
        Some(open) if open.attempt == attempt && open.phase == MaintenancePhase::Running => {
            Ok(open.clone())
        }
        _ => Err(stale_assumption("the maintenance is running, at the same step".into())),
    }
}

/// A log that has lost entries may name machines that are long done.
pub(super) fn pause_after_hold(state: &mut State) {
    if let Some(open) = state.open_maintenance().cloned() {
        let paused = pause(state, open, "paused because the cluster was resumed from an old log");
        state.set_maintenance(paused);
    }
}

fn start(
    state: &mut State,
    spec: &MaintenanceSpec,
    nodes: &[NodeName],
) -> Result<Maintenance, Refusal> {
    for node in nodes.iter() {
        state.require_node(node)?;
    }

    if nodes.is_empty() {
        return Err(refusal("no node is selected"));
    }

    state.info(&cluster_object(), "MaintenanceStarted", format!("nodes: {}", nodes.len()));
    let pending: BTreeSet<_> = nodes.iter().cloned().collect();
    let pending_installs =
        if installs_first(state, spec, nodes) { pending.clone() } else { BTreeSet::new() };
    // `enter_step` fills in the times and the attempt.
    let maintenance = Maintenance {
        spec: spec.clone(),
        started_ms: state.clock_ms(),
        phase: MaintenancePhase::Running,
        nodes: nodes.to_vec(),
        pending,
        pending_installs,
        step: MaintenanceStep::Waiting,
        since_ms: 0,
        attempt: 0,
        message: String::new(),
        message_ms: 0,
        boot_id: String::new(),
        was_cordoned: false,
        drained: BTreeSet::new(),
    };

    Ok(enter_step(state, maintenance, MaintenanceStep::Waiting))
}

fn pause(state: &mut State, open: Maintenance, why: &str) -> Maintenance {
    if open.phase != MaintenancePhase::Running {
        return open;
    }
    state.info(&cluster_object(), "MaintenancePaused", why);
    Maintenance { phase: MaintenancePhase::Paused, message: why.into(), ..open }
}

/// Resumes a paused or failed maintenance. After a pause, a command that has started isn't run
/// again. After a failure, the command or the drain is retried.
fn resume(state: &mut State, open: Maintenance) -> Result<Maintenance, Refusal> {
    if open.phase == MaintenancePhase::Running {
        return Ok(open);
    }

    let has_failed = open.phase == MaintenancePhase::Failed;
    let step = open.step;
    let attempt = open.attempt;

    // If somebody has uncordoned the node meanwhile, it may have tasks again, so its turn starts
    // over. That is unnecessary once its command and reboot are done, and for an installation.
    let node = open.current().and_then(|name| state.node(name));
    let starts_over = node.is_some_and(|node| !node.draining)
        && !open.is_installing()
        && !matches!(step, MaintenanceStep::Recovering | MaintenanceStep::Returning);

    if has_failed
        && step == MaintenanceStep::Draining
        && let Some(name) = open.current()
    {
        // Restart the drain, so that what failed in the earlier one no longer counts.
        let now_ms = state.clock_ms();
        state.edit_node(name, |node| node.draining_since_ms = now_ms);
    }

    state.info(&cluster_object(), "MaintenanceResumed", "resumed by a user");
    let next_step = if starts_over { MaintenanceStep::Waiting } else { step };
    let mut resumed =
        enter_step(state, Maintenance { phase: MaintenancePhase::Running, ..open }, next_step);
    // `enter_step` has started a new attempt, and an agent runs a command once per attempt. After a
    // mere pause, go back to the old attempt, so that the command doesn't run again.
    if !has_failed && !starts_over {
        resumed.attempt = attempt;
    }

    Ok(resumed)
}

/// A node that has only been drained is schedulable again. One that may have been changed waits for
/// its operator.
fn cancel(state: &mut State, open: Maintenance) -> Maintenance {
    let is_untouched =
        matches!(open.step, MaintenanceStep::Draining | MaintenanceStep::Connections);
    end_outage(state, &open);
    if is_untouched {
        return_to_service(state, &open);
    }

    state.info(
        &cluster_object(),
        "MaintenanceCanceled",
        format!("nodes left: {}", open.pending.len()),
    );
    let stays = open.current().filter(|node| state.node(node).is_some_and(|node| node.cordoned));
    let message = stays.map(|node| {
        format!("{node} is still cordoned; run `clusterctl uncordon {node}` when it is healthy")
    });
    Maintenance { phase: MaintenancePhase::Canceled, message: message.unwrap_or_default(), ..open }
}

/// Starts the current node's next step. If it has none left, or the node has been deleted, finishes
/// its turn.
fn advance(state: &mut State, mut running: Maintenance) -> Result<Maintenance, Refusal> {
    let name =
        running.current().cloned().ok_or_else(|| stale_assumption("a node is left".into()))?;
    let (Some(next_step), Some(node)) = (running.next_step(), state.node(&name).cloned()) else {
        return Ok(finish_node(state, running, &name));
    };

    match next_step {
        MaintenanceStep::Draining => {
            // Remember what the step `Returning` needs: whether the node is to stay cordoned, and
            // which tasks must be ready again.
            running.was_cordoned = node.cordoned;
            running.drained = ready_tasks(state, &name);
            draining::drain(state, &name)?;
            state.edit_node(&name, |node| {
                node.outage = Some(PlannedOutage { allow_stop: running.spec.allow_stop })
            });
        }
        // Somebody has uncordoned the node meanwhile, so it may have tasks again, which the command
        // or the reboot would disrupt. The error names the assumption that no longer holds.
        MaintenanceStep::Command | MaintenanceStep::Rebooting if !node.draining => {
            return Err(stale_assumption(format!("{name} is drained")));
        }
        MaintenanceStep::Installing => running.drained = ready_tasks(state, &name),
        MaintenanceStep::Returning => return_to_service(state, &running),
        // Remember the boot ID, because a different one will show that the node has rebooted.
        MaintenanceStep::Rebooting => running.boot_id = node.info.boot_id,
        MaintenanceStep::Waiting
        | MaintenanceStep::Connections
        | MaintenanceStep::Command
        | MaintenanceStep::Recovering => {}
    }

    Ok(enter_step(state, running, next_step))
}

fn ready_tasks(state: &State, node: &NodeName) -> BTreeSet<TaskId> {
    let ready = state.tasks_on(node).filter(|task| task.observed.is_ready());
    ready.map(|task| task.id.clone()).collect()
}

/// Ends a node's turn, and the whole maintenance if that node was the last.
fn finish_node(state: &mut State, mut running: Maintenance, name: &NodeName) -> Maintenance {
    if running.pending_installs.remove(name) {
        state.info(name, "Installed", "the node is healthy after the installation of Dray");
        return enter_step(state, running, MaintenanceStep::Waiting);
    }

    let note = if running.was_cordoned { "; it stays cordoned, as it was before" } else { "" };
    state.info(name, "Maintained", format!("the node's maintenance is complete{note}"));

    running.pending.remove(name);
    if running.pending.is_empty() {
        running.phase = MaintenancePhase::Completed;
        state.info(
            &cluster_object(),
            "MaintenanceCompleted",
            format!("nodes: {}", running.nodes.len()),
        );
    }

    enter_step(state, running, MaintenanceStep::Waiting)
}

/// Starts a step, as a new attempt that is numbered by the current log index.
fn enter_step(state: &State, maintenance: Maintenance, step: MaintenanceStep) -> Maintenance {
    let since_ms = state.clock_ms();
    let attempt = state.applied();
    Maintenance {
        step,
        since_ms,
        attempt,
        message: String::new(),
        message_ms: since_ms,
        ..maintenance
    }
}

/// Ends the current node's outage, and uncordons it unless it is to stay cordoned.
fn return_to_service(state: &mut State, maintenance: &Maintenance) {
    end_outage(state, maintenance);

    if !maintenance.was_cordoned
        && let Some(name) = maintenance.current()
        && state.node(name).is_some_and(|node| !node.deleting)
    {
        let _exists = draining::uncordon(state, name);
    }
}

fn fail(state: &mut State, running: Maintenance, why: &str) -> Maintenance {
    let down =
        running.drained.iter().find(|id| state.task(id).is_some_and(|task| state.is_waiting(task)));
    let message = match down {
        Some(task) => format!("{why}; {task} is still stopped"),
        None => why.into(),
    };
    if let Some(node) = running.current() {
        state.warn(node, "MaintenanceFailed", &message);
    }

    Maintenance { phase: MaintenancePhase::Failed, message, ..running }
}

fn end_outage(state: &mut State, maintenance: &Maintenance) {
    if let Some(name) = maintenance.current() {
        state.edit_node(name, |node| node.outage = None);
    }
}

fn cluster_object() -> String {
    "cluster".into()
}

fn refusal(problem: &str) -> Refusal {
    Refusal::Maintenance { problem: problem.into() }
}
