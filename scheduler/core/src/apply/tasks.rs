//! Applies the planner's commands to create, place, stop and remove tasks.

use std::net::Ipv4Addr;

use dray_model::devices::DeviceRange;
use dray_model::ids::{CheckpointName, Epoch, NodeName, TaskId, WorkloadName};
use dray_model::spec::{NodeLossPolicy, WorkloadSpec};
use dray_model::task::TaskStatus;
use dray_model::{DesiredState, Task, TaskPhase};

use super::abort::abort_of_task;
use super::checkpoints::fail_of_task;
use super::migration_progress::{finish_all, stop_waiting_for_migration_targets};
use super::{image_volumes, stale_assumption, volumes};
use crate::checkpoints::{StartSource, start_source};
use crate::outcome::{OpResult, Reply};
use crate::place::{ClusterSnapshot, Constraints, Horizon, TaskRequirements};
use crate::refusal::Refusal;
use crate::state::{LocalPath, State};

pub(super) fn create(state: &mut State, name: &WorkloadName, slot: u32) -> OpResult {
    let workload = state.require_workload(name)?;
    let revision = workload.revision;
    let id = TaskId { workload: name.clone(), slot };
    if !workload.wants(slot) || state.task(&id).is_some() {
        return Err(stale_assumption(format!("slot {slot} of {name} needs a task")));
    }

    let ip = allocate_ip(state)?;
    put_new(state, id, revision, ip, None);
    Ok(Reply::Done)
}

/// Allocates an IP address for a task.
pub(super) fn allocate_ip(state: &mut State) -> Result<Ipv4Addr, Refusal> {
    state
        .addresses_mut()
        .allocate_for_task()
        .ok_or_else(|| Refusal::NoAddress { cidr: state.cidr().to_string() })
}

/// Stores a new, unscheduled task.
pub(super) fn put_new(
    state: &mut State,
    id: TaskId,
    revision: u64,
    ip: Ipv4Addr,
    restore: Option<CheckpointName>,
) {
    let now_ms = state.clock_ms();
    state.put_task(Task {
        id,
        revision,
        ip,
        devices: DeviceRange::default(),
        floating_ip: None,
        node: None,
        epoch: Epoch::UNPLACED,
        desired: DesiredState::Run,
        stop_index: 0,
        observed: TaskStatus::pending(now_ms, ""),
        migration: None,
        created_ms: now_ms,
        restore,
        rebooted: false,
        suspended: None,
        paused: false,
        migration_history: Default::default(),
        nominated_node: None,
        preempted_by: None,
    });
}

/// Assigns an unowned task to a node, with a new fencing epoch.
///
/// The plan may be outdated, so all of the task's constraints are checked again.
pub(super) fn place(state: &mut State, id: &TaskId, node: &NodeName) -> OpResult {
    let task = state.require_task(id)?.clone();
    let workload = state.require_workload(&id.workload)?;
    if !state.is_waiting(&task) || task.suspended.is_some() {
        // The refusal states the planner's assumption, which no longer holds.
        return Err(stale_assumption(format!("task {id} is waiting for placement")));
    }

    let start = start_source(state, &task, workload);
    let needs = TaskRequirements::to_start(state, id, &workload.spec, &start);
    // If the task can't get a floating IP, `check_constraints` refuses it.
    let floating_ip = needs.floating_ip.clone().unwrap_or_default();
    check_constraints(state, id, needs, node)?;

    let workload = workload.clone();
    let spec = &workload.spec;
    let left_path = state.local_path(id, &spec.template).filter(|local| local.node != *node);
    let on_node_loss = node_loss_on(state, spec, node);
    let lost_node = lost_node_of(&task).cloned();
    let placed = Task {
        revision: workload.revision,
        floating_ip,
        devices: state.choose_devices(&task, spec.template.device_count(), node),
        node: Some(node.clone()),
        epoch: state.epoch_grants().next(id),
        desired: DesiredState::Run,
        observed: status_after_placement(&task, state.clock_ms()),
        migration: None,
        restore: start.checkpoint().map(|checkpoint| checkpoint.name.clone()),
        rebooted: false,
        nominated_node: None,
        preempted_by: None,
        ..task.clone()
    };
    let message = describe_placement(&placed, node);
    let why_not_restored =
        if let StartSource::ImageFallback { why } = start { Some(why) } else { None };

    // Give the task and its volumes to the node.
    state.remember_home(&task);
    state.epoch_grants_mut().assign(id, placed.epoch, on_node_loss, spec.lease_ms());
    // The task has a new owner, so its earlier migrations must stop waiting for their targets.
    stop_waiting_for_migration_targets(state, id);
    image_volumes::delete_left_behind(state, &task, &placed, &workload);
    volumes::place(state, &placed, spec, node);
    state.put_task(placed);

    state.info(id, "Placed", message);
    if let Some(lost_node) = lost_node {
        state.warn(id, "Rescheduled", format!("restarting the task because {lost_node} is lost"));
    }
    if let Some(LocalPath { node: home, path }) = left_path {
        let message =
            format!("host path {path} has other files on {node}; the task's stay on {home}");
        state.warn(id, "HostPathLeft", message);
    }
    if let Some(why) = why_not_restored {
        let message = format!("starting from the image instead of a checkpoint: {why}");
        state.warn(id, "NotRestored", message);
    }

    Ok(Reply::Done)
}

/// Returns what happens to a task on `node` if that is lost. By default, a task waits for the files
/// that it has written to the node.
fn node_loss_on(state: &State, spec: &WorkloadSpec, node: &NodeName) -> NodeLossPolicy {
    let has_local_files =
        state.node(node).is_some_and(|node| !state.unshared_paths(&spec.template, node).is_empty());

    if has_local_files && spec.on_node_loss.is_none() {
        NodeLossPolicy::Wait
    } else {
        spec.node_loss()
    }
}

/// Refuses to place a task on a node that can't run it now.
fn check_constraints(
    state: &State,
    id: &TaskId,
    needs: TaskRequirements,
    node: &NodeName,
) -> Result<(), Refusal> {
    let target = state.require_node(node)?;
    let snapshot = ClusterSnapshot::new(state);
    Constraints::new(&snapshot, &id.workload, needs)
        .check(&snapshot, target, Horizon::Now)
        .map_err(|problem| Refusal::TargetUnfit { task: id.clone(), node: node.clone(), problem })
}

/// Returns a waiting task's previous node, if the task waits because that node is lost.
fn lost_node_of(task: &Task) -> Option<&NodeName> {
    if task.observed.phase == TaskPhase::Unknown { task.node.as_ref() } else { None }
}

/// Rescheduling after a node loss counts as a restart, and a reboot has been counted already.
/// After a requested stop, the count of restarts begins again.
fn status_after_placement(task: &Task, now_ms: u64) -> TaskStatus {
    let restarts = if lost_node_of(task).is_some() {
        task.observed.restarts + 1
    } else if task.rebooted {
        task.observed.restarts
    } else {
        0
    };
    TaskStatus { phase: TaskPhase::Preparing, restarts, ..TaskStatus::pending(now_ms, "") }
}

fn describe_placement(placed: &Task, node: &NodeName) -> String {
    let message = format!("on {node}, epoch {}, revision {}", placed.epoch, placed.revision);
    match &placed.restore {
        Some(checkpoint) => format!("{message}, from checkpoint {checkpoint}"),
        None => message,
    }
}

/// Stops a task at the planner's request. Refused if the task has completed in the meantime: a
/// stopped task is rescheduled, so it would run again.
pub(super) fn stop_planned(state: &mut State, id: &TaskId) -> OpResult {
    if state.is_wanted(id) && state.is_done_or_finishing(state.require_task(id)?) {
        return Err(stale_assumption(format!("task {id} has not completed")));
    }
    stop(state, id)
}

/// Requests that the task's node stop it. The same Raft log entry fails an in-progress checkpoint
/// and aborts an uncommitted migration, so that its source and target see a single decision.
pub(super) fn stop(state: &mut State, id: &TaskId) -> OpResult {
    let task = state.require_task(id)?.clone();
    if task.desired == DesiredState::Stop {
        return Err(stale_assumption(format!("task {id} is not being stopped")));
    }

    abort_of_task(state, &task, "the task is being stopped");
    fail_of_task(state, id, "the task is being stopped");
    state.edit_task(id, |task| task.desired = DesiredState::Stop);
    state.info(id, "Stopping", "stop requested");

    Ok(Reply::Done)
}

/// Removes a task that no node owns and that its workload no longer needs.
pub(super) fn remove(state: &mut State, id: &TaskId) -> OpResult {
    let task = state.require_task(id)?.clone();
    if state.is_wanted(id) || !state.is_vacant(&task) {
        return Err(stale_assumption(format!("task {id} is stopped and not needed")));
    }

    finish_all(state, id);
    state.remember_home(&task);
    state.remove_task(id);
    image_volumes::delete_with_task(state, id);
    state.info(id, "Removed", format!("released IP address {}", task.ip));

    Ok(Reply::Done)
}
