//! Cordons and drains nodes. The planner moves the tasks of a draining node.

use std::collections::BTreeMap;
use std::time::Duration;

use dray_model::ids::{NodeName, TaskId};
use dray_model::maintenance::Maintenance;
use dray_model::node::DrainDeadline;

use super::volume_replicas::with_replica_resync_due;
use super::{daemons, stale_assumption};
use crate::outcome::{BlockedTask, OpResult, Reply};
use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// Keeps a node cordoned after its maintenance, or after the boot for which it has drained itself.
fn keep_cordoned(state: &mut State, name: &NodeName) {
    if let Some(open) = state.open_maintenance().filter(|open| open.current() == Some(name)) {
        state.set_maintenance(Maintenance { was_cordoned: true, ..open.clone() });
    }

    if let Some(deadline) = state
        .node(name)
        .and_then(|node| node.drain_deadline)
        .filter(|deadline| deadline.ends_at_boot)
    {
        state.edit_node(name, |node| {
            node.drain_deadline = Some(DrainDeadline { ends_at_boot: false, ..deadline })
        });
    }
}

pub(super) fn cordon(state: &mut State, name: &NodeName) -> OpResult {
    keep_cordoned(state, name);
    if !state.require_node(name)?.cordoned {
        state.edit_node(name, |node| node.cordoned = true);
        state.info(name, "Cordoned", "node is unschedulable");
    }
    Ok(Reply::Done)
}

pub(super) fn uncordon(state: &mut State, name: &NodeName) -> OpResult {
    if state.require_node(name)?.cordoned {
        state.edit_node(name, |node| {
            node.cordoned = false;
            node.draining = false;
            node.drain_deadline = None;
            node.outage = None;
            node.left_by_drain = None;
            node.blocked_by_load.clear();
            node.deleting = false;
        });
        daemons::reassign_slots(state);
        state.info(name, "Uncordoned", "node is schedulable again");
    }

    Ok(Reply::Done)
}

/// Marks a node as draining, which makes the planner migrate its tasks.
/// [`crate::place::plan_drain`] previews the result.
pub(super) fn drain(state: &mut State, name: &NodeName) -> OpResult {
    keep_cordoned(state, name);
    start_draining(state, name)
}

fn start_draining(state: &mut State, name: &NodeName) -> OpResult {
    if !state.require_node(name)?.draining {
        let now_ms = state.clock_ms();
        state.edit_node(name, |node| {
            node.cordoned = true;
            node.draining = true;
            node.draining_since_ms = now_ms;
        });

        state.info(name, "Draining", "migrating tasks off the node");
        let idle = VolumeGroup::on_node(state, name)
            .filter(|group| group.is_idle() && group.has_replicas());
        for volume in idle.flat_map(|group| group.to_vec()).collect::<Vec<_>>() {
            state.put_volume(with_replica_resync_due(state, volume));
        }
    }

    Ok(Reply::Done)
}

/// Drains a node with a deadline. Tasks that an earlier drain has given up on are tried again.
///
/// `is_shutdown` means that the node itself asks for the drain, because its machine is shutting
/// down. Otherwise a user asks.
pub(super) fn drain_within(
    state: &mut State,
    name: &NodeName,
    within: Duration,
    is_shutdown: bool,
) -> OpResult {
    let node = state.require_node(name)?;
    // `ends_at_boot` makes the node's next boot uncordon it, which is right only if the shutdown
    // alone has cordoned it. A repeated request finds the node already cordoned by the first
    // request, so it keeps the first request's value.
    let ends_at_boot = match node.drain_deadline {
        Some(earlier) => is_shutdown && earlier.ends_at_boot,
        None => is_shutdown && !node.cordoned,
    };

    let now_ms = state.clock_ms();
    let mut at_ms = now_ms.saturating_add(u64::try_from(within.as_millis()).unwrap_or(u64::MAX));

    // A node's shutdown can't postpone a deadline that is still ahead, such as a user's.
    if is_shutdown
        && let Some(earlier) = node.drain_deadline
        && earlier.at_ms > now_ms
    {
        at_ms = at_ms.min(earlier.at_ms);
    }

    // After a user's drain, the node stays cordoned even when its maintenance ends or it boots. A
    // shutdown must not have that effect, because a maintenance's own reboot is a shutdown too, and
    // the maintenance would then never uncordon the node.
    if !is_shutdown {
        keep_cordoned(state, name);
    }

    start_draining(state, name)?;
    state.edit_node(name, |node| {
        node.draining_since_ms = now_ms;
        node.drain_deadline = Some(DrainDeadline { at_ms, is_shutdown, ends_at_boot });
    });

    let why = if is_shutdown { "the machine is shutting down" } else { "the drain has a deadline" };
    let left = humantime::format_duration(Duration::from_secs(within.as_secs()));
    state.info(name, "DrainDeadline", format!("{why}: {left} left"));

    Ok(Reply::Done)
}

/// Records the result of a drain: either the node is empty, or the `blocked` tasks can't leave it.
pub(super) fn record_drain_result(
    state: &mut State,
    name: &NodeName,
    blocked: &[BlockedTask],
) -> OpResult {
    let node = state.require_node(name)?.clone();
    if !node.draining {
        return Err(stale_assumption(format!("{name} is being drained")));
    }

    let already_reported = node.left_by_drain.unwrap_or_default();
    for BlockedTask { task, reason } in blocked {
        if !already_reported.contains(task) {
            state.warn(task, "DrainBlocked", format!("task can't be moved off {name}: {reason}"));
        }
    }

    let blocked_names: Vec<String> = blocked.iter().map(|one| one.task.to_string()).collect();
    if blocked_names.is_empty() {
        state.info(name, "Drained", "no tasks left to migrate")
    } else {
        state.warn(name, "NotDrained", format!("drain is blocked by {}", blocked_names.join(", ")))
    }

    state.edit_node(name, |node| {
        node.left_by_drain = Some(blocked.iter().map(|one| one.task.clone()).collect())
    });

    Ok(Reply::Done)
}

pub(super) fn record_blocked_by_load(
    state: &mut State,
    name: &NodeName,
    tasks: &BTreeMap<TaskId, String>,
) -> OpResult {
    if !state.require_node(name)?.draining {
        return Err(stale_assumption(format!("{name} is being drained")));
    }

    state.edit_node(name, |node| node.blocked_by_load.clone_from(tasks));
    Ok(Reply::Done)
}
