//! Applies the planner's commands to create, place, stop and remove tasks.

use std::net::Ipv4Addr;

use dray_model::devices::DeviceRange;
use dray_model::ids::{CheckpointName, Epoch, NodeName, TaskId, WorkloadName};
use dray_model::task::TaskStatus;
use dray_model::{DesiredState, Task, TaskPhase};

use super::abort::abort_of_task;
use super::checkpoints::fail_of_task;
use super::migration_progress::{cancel_target_work, finish_all};
use super::{stale, volumes};
use crate::checkpoints::{StartSource, start_source};
use crate::outcome::{OpResult, Reply};
use crate::place::{ClusterSnapshot, Constraints, Horizon, TaskRequirements};
use crate::refusal::Refusal;
use crate::state::State;

pub(super) fn create(state: &mut State, name: &WorkloadName, slot: u32) -> OpResult {
    let workload = state.require_workload(name)?;
    let revision = workload.revision;
    let id = TaskId { workload: name.clone(), slot };
    if !workload.wants(slot) || state.task(&id).is_some() {
        return Err(stale(format!("slot {slot} of {name} needs a task")));
    }

    let ip = allocate_ip(state)?;
    put_new(state, id, revision, ip, None);
    Ok(Reply::Done)
}

/// Allocates an IP address for a task.
pub(super) fn allocate_ip(state: &mut State) -> Result<Ipv4Addr, Refusal> {
    state
        .addresses_mut()
        .allocate()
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
        epoch: Epoch(0),
        desired: DesiredState::Run,
        stop_index: 0,
        observed: TaskStatus::pending(now_ms, ""),
        migration: None,
        created_ms: now_ms,
        restore,
        suspended: None,
        paused: false,
        migration_history: Default::default(),
        nominated_node: None,
    });
}

/// Assigns an unowned task to a node, with a new fencing epoch.
///
/// The plan may be outdated, so all of the task's constraints are checked again.
pub(super) fn place(state: &mut State, id: &TaskId, node: &NodeName) -> OpResult {
    let task = state.require_task(id)?.clone();
    let name = &id.workload;
    let workload = state.require_workload(name)?;
    if !state.is_waiting(&task) || task.suspended.is_some() {
        return Err(stale(format!("task {id} is waiting for placement")));
    }

    let target = state.require_node(node)?;
    let start = start_source(state, &task, workload);
    let needs = TaskRequirements::to_start(state, id, &workload.spec, &start);
    // If the task can't get a floating IP, the check of the constraints below refuses it.
    let floating_ip = needs.floating_ip.clone().unwrap_or_default();
    let snapshot = ClusterSnapshot::new(state);
    let constraints = Constraints::new(&snapshot, name, needs);
    if let Err(problem) = constraints.check(&snapshot, target, Horizon::Now) {
        return Err(Refusal::TargetUnfit { task: id.clone(), node: node.clone(), problem });
    }

    // Decide how the task starts.
    let restore = start.checkpoint().map(|checkpoint| checkpoint.name.clone());
    let fallback_reason =
        if let StartSource::ImageFallback { why } = start { Some(why) } else { None };
    let revision = workload.revision;
    let policy = workload.spec.node_loss();
    let lease_ms = workload.spec.lease_ms();
    let template = workload.spec.template.clone();
    let devices = state.choose_devices(&task, template.device_count(), node);

    let epoch = state.epoch_grants().next(id);
    // Rescheduling after a node loss counts as a restart; after a requested stop it doesn't.
    let lost_node =
        if task.observed.phase == TaskPhase::Unknown { task.node.clone() } else { None };
    let restarts = if lost_node.is_some() { task.observed.restarts + 1 } else { 0 };
    let preparing = TaskStatus {
        phase: TaskPhase::Preparing,
        restarts,
        ..TaskStatus::pending(state.clock_ms(), "")
    };

    // Give the task and its volumes to the node.
    state.epoch_grants_mut().assign(id, epoch, policy, lease_ms);
    cancel_target_work(state, id);
    volumes::place(state, id, &template, (node, epoch), restore.is_some());
    state.put_task(Task {
        revision,
        floating_ip,
        devices,
        node: Some(node.clone()),
        epoch,
        desired: DesiredState::Run,
        observed: preparing,
        migration: None,
        restore: restore.clone(),
        nominated_node: None,
        ..task
    });

    let checkpoint_note =
        restore.map(|name| format!(", from checkpoint {name}")).unwrap_or_default();
    state.info(
        id,
        "Placed",
        format!("on {node}, epoch {epoch}, revision {revision}{checkpoint_note}"),
    );
    if let Some(lost_node) = lost_node {
        state.warn(id, "Rescheduled", format!("restarting the task because {lost_node} is lost"));
    }

    if let Some(why) = fallback_reason {
        state.warn(
            id,
            "NotRestored",
            format!("starting from the image instead of a checkpoint: {why}"),
        );
    }

    Ok(Reply::Done)
}

/// Stops a task at the planner's request. Refused if the task has completed in the meantime: a
/// stopped task is rescheduled, so it would run again.
pub(super) fn stop_planned(state: &mut State, id: &TaskId) -> OpResult {
    if state.is_wanted(id) && state.is_done(state.require_task(id)?) {
        return Err(stale(format!("task {id} has not completed")));
    }
    stop(state, id)
}

/// Requests that the task's node stop it. The same Raft log entry fails an in-progress checkpoint
/// and aborts an uncommitted migration, so that its source and target see a single decision.
pub(super) fn stop(state: &mut State, id: &TaskId) -> OpResult {
    let task = state.require_task(id)?.clone();
    if task.desired == DesiredState::Stop {
        return Err(stale(format!("task {id} is not being stopped")));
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
        return Err(stale(format!("task {id} is stopped and not needed")));
    }

    finish_all(state, id);
    state.remove_task(id);
    state.info(id, "Removed", format!("released IP address {}", task.ip));

    Ok(Reply::Done)
}
