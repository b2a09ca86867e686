//! Node lifecycle: registration, loss, labels, taints, cordoning and draining.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use dray_model::event::AgentWarning;
use dray_model::ids::{NodeName, TaskId};
use dray_model::maintenance::Maintenance;
use dray_model::node::{DrainDeadline, LabelChanges, NodeInfo};
use dray_model::node_probe::{NodeFault, NodeProbe, ProbeFailures};
use dray_model::{Liveness, MigrationPhase, Node, Task, TaskPhase};

use super::abort::abort_where;
use super::checkpoint_restore::restore_after_reboot;
use super::checkpoints::fail_where;
use super::cluster_version::init_witnesses;
use super::daemons;
use super::volume_replicas::require_fresh_snapshot;
use crate::outcome::{BlockedTask, OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::{State, has_stopped};
use crate::volume_replication::VolumeGroup;

/// Registers a node agent's new session with the leader. The node keeps the tasks it owns; if it
/// was declared lost since its last session, some may have been reassigned.
pub(super) fn register(state: &mut State, name: &NodeName, info: &NodeInfo) -> OpResult {
    let info = &state.trust().limit(name, info)?;
    check_addresses(state, name, info)?;
    check_public_key(state, name, info)?;

    match state.node(name).cloned() {
        Some(old) => reregister(state, old, info),
        None => join(state, name, info)?,
    }

    daemons::reassign_slots(state);
    let session = state.start_session(name);
    Ok(Reply::Session { session })
}

/// Refuses a registering node whose new address belongs to another ready node. A lost node's
/// address may be reused, so machines can swap addresses. A node may always keep its own addresses,
/// so no other node can lock it out.
fn check_addresses(state: &State, name: &NodeName, new: &NodeInfo) -> Result<(), Refusal> {
    if let Some(own) = state.node(name)
        && own.info.underlay_ip == new.underlay_ip
        && own.info.peer_address == new.peer_address
    {
        return Ok(());
    }

    let owner = state.ready_nodes().filter(|node| node.name != *name).find(|node| {
        node.info.underlay_ip == new.underlay_ip || node.info.peer_address == new.peer_address
    });
    let Some(owner) = owner else { return Ok(()) };
    let NodeInfo { underlay_ip, peer_address, .. } = &owner.info;
    let problem = format!(
        "{} already uses {underlay_ip} and {peer_address}; configure unique addresses for {name}",
        owner.name
    );
    Err(Refusal::invalid("address", problem))
}

/// WireGuard has one peer per key, so a copy of a node's key would cut that node off.
fn check_public_key(state: &State, name: &NodeName, new: &NodeInfo) -> Result<(), Refusal> {
    let key = &new.capabilities.public_key;
    let has_it = |node: &Node| node.info.capabilities.public_key == *key;
    if key.is_empty() || state.node(name).is_some_and(has_it) {
        return Ok(());
    }

    let owner = state.nodes().values().find(|node| has_it(node));
    owner.map_or(Ok(()), |owner| {
        Err(Refusal::invalid("public_key", format!("belongs to {}", owner.name)))
    })
}

/// Updates the record of a known node whose agent has registered again. The machine may have
/// rebooted since its last session, or the node may have been declared lost, or both.
fn reregister(state: &mut State, old: Node, info: &NodeInfo) {
    let name = old.name.clone();
    let has_rebooted = old.info.boot_id != info.boot_id;
    if has_rebooted {
        abort_of_node(state, &name, "was rebooted");
    }

    let was_lost = old.liveness == Liveness::Lost;
    let since_ms = if was_lost { state.clock_ms() } else { old.since_ms };
    let mut node = Node {
        info: info.clone(),
        liveness: Liveness::Ready,
        since_ms,
        off: false,
        expired_lease_ms: 0,
        ..old.clone()
    };
    node.relabel();
    node.unprobed |= has_rebooted;

    if has_rebooted || was_lost {
        // The machine may have been repaired, which its probes need time to show.
        for fault in node.faults.values_mut() {
            fault.since_ms = state.clock_ms();
        }
    }

    // A drain's deadline doesn't outlast a reboot.
    let ended_deadline = node.drain_deadline.take_if(|_| has_rebooted);
    if node != old {
        state.put_node(node);
    }

    if was_lost {
        state.info(&name, "Ready", "node is ready again");
        announce_isolated(state);
    }

    set_silent(state, &name, false);
    if has_rebooted {
        restore_after_reboot(state, &name);
        record_reboot(state, &old);
    }

    // A node that was cordoned only for its own shutdown accepts tasks again.
    if ended_deadline.is_some_and(|deadline| deadline.ends_at_boot) && !old.deleting {
        let _exists = uncordon(state, &name);
    }
}

/// Counts a restart for each task that a reboot has ended, so that none stays ready.
fn record_reboot(state: &mut State, node: &Node) {
    let interrupted: Vec<TaskId> = state
        .tasks_on(&node.name)
        .filter(|task| matches!(task.observed.phase, TaskPhase::Running | TaskPhase::Unknown))
        .map(|task| task.id.clone())
        .collect();

    let message = format!("the machine has rebooted; tasks that restart: {}", interrupted.len());
    // The reboot of a draining node is expected, so it is no warning.
    if node.draining {
        state.info(&node.name, "Rebooted", message);
    } else {
        state.warn(&node.name, "Rebooted", message);
    }

    let now_ms = state.clock_ms();
    for id in interrupted {
        state.edit_task(&id, |task| {
            task.observed.phase = TaskPhase::Preparing;
            task.observed.since_ms = now_ms;
            task.observed.restarts += 1;
            task.observed.message = format!("{} has rebooted", node.name);
        });
    }

    // The machine may have a new disk, so the replicas on it no longer count as in sync. That is
    // done only where the volume's own node is ready to send them again.
    let replicated_here: Vec<_> = VolumeGroup::all(state)
        .filter(|group| group.is_in_sync() && group.replica_node() == Some(&node.name))
        .filter(|group| state.is_ready(&group.first().node))
        .flat_map(|group| group.to_vec())
        .collect();
    for volume in replicated_here {
        state.put_volume(require_fresh_snapshot(state, volume));
    }
}

fn join(state: &mut State, name: &NodeName, info: &NodeInfo) -> Result<(), Refusal> {
    let cidr = state.cidr();
    let now_ms = state.clock_ms();
    let no_address = || Refusal::NoAddress { cidr: cidr.to_string() };
    let overlay_ip = state.addresses_mut().allocate_for(name.as_str()).ok_or_else(no_address)?;
    state.put_node(Node::new(name.clone(), info.clone(), overlay_ip, now_ms));
    stop_tasks_of_predecessor(state, name);
    init_witnesses(state, name);
    announce_isolated(state);
    state.info(name, "Registered", format!("node registered with overlay IP {overlay_ip}"));
    Ok(())
}

/// Marks as stopped the tasks with volumes that still refer to a deleted node of the same name.
/// Their volumes were abandoned with that node, so the new node must not resume them. Rescheduling
/// gives them new volumes.
fn stop_tasks_of_predecessor(state: &mut State, name: &NodeName) {
    let has_volumes = |task: &&Task| state.template_of(task).is_some_and(|t| t.has_volumes());
    let left = state.tasks_on(name).filter(has_volumes).filter(|task| !state.has_exited(task));
    for id in left.map(|task| task.id.clone()).collect::<Vec<_>>() {
        state.edit_task(&id, |task| task.observed.phase = TaskPhase::Stopped);
    }
}

/// Checks that `session` is the node's current session and that the node isn't lost.
pub(super) fn check_session(state: &State, name: &NodeName, session: u64) -> Result<(), Refusal> {
    let node = state.require_node(name)?;
    let current = state.session(name) == Some(session) && node.is_ready();
    if current { Ok(()) } else { Err(Refusal::SessionExpired { node: name.clone(), session }) }
}

/// Aborts the migrations and fails the checkpoints that can't continue without a node.
///
/// If the *target* is gone, it can't request the commit, so the migration is aborted. If the
/// *source* is gone before the target was prepared, nothing was sent, so the migration is aborted
/// too. After that the source may already have sent everything, so the target decides by requesting
/// the commit or reporting a failure. The freeze timeout bounds that wait.
fn abort_of_node(state: &mut State, name: &NodeName, failure: &str) {
    fail_where(state, &format!("{name} {failure}"), |checkpoint| checkpoint.node == *name);
    abort_where(
        state,
        crate::state::MigrationResult::NodeLost,
        &format!("{name} {failure}"),
        |m| m.target == *name || (m.source == *name && m.phase < MigrationPhase::Prepared),
    );

    let now_ms = state.clock_ms();
    let sending =
        state.migrations().values().filter(|m| m.source == *name && m.phase.is_transfer());
    for mut migration in sending.cloned().collect::<Vec<_>>() {
        let deadline_ms =
            now_ms.saturating_add(migration.params.freeze_timeout_ms(migration.forced));
        migration.deadline_ms =
            Some(migration.deadline_ms.map_or(deadline_ms, |ms| ms.min(deadline_ms)));
        state.put_migration(migration);
    }
}

/// Marks a node as lost after its agent stopped sending heartbeats. The agent's session number
/// makes this a compare-and-set: the command is refused if the node has registered again since it
/// was proposed.
pub(super) fn mark_lost(state: &mut State, name: &NodeName, session: u64) -> OpResult {
    check_session(state, name, session)?;
    let now_ms = state.clock_ms();
    state.edit_node(name, |node| {
        node.liveness = Liveness::Lost;
        node.expired_lease_ms = 0;
        node.silent = false;
        node.since_ms = now_ms;
    });

    state.warn(name, "Lost", "node stopped sending heartbeats");
    abort_of_node(state, name, "is lost");
    mark_unknown(state, name);
    announce_isolated(state);

    Ok(Reply::Done)
}

pub(super) fn expire_leases(
    state: &mut State,
    name: &NodeName,
    session: u64,
    lease_ms: u64,
) -> OpResult {
    if state.require_node(name)?.is_ready() || state.session(name).unwrap_or_default() != session {
        return Err(Refusal::Stale { what: format!("{name} is lost") });
    }

    state.edit_node(name, |node| node.expired_lease_ms = node.expired_lease_ms.max(lease_ms));
    Ok(Reply::Done)
}

/// Accepts an operator's word that a machine is off, unless its agent says otherwise.
pub(super) fn mark_off(state: &mut State, name: &NodeName) -> OpResult {
    if state.require_node(name)?.is_responsive() {
        let problem =
            format!("{name} has just sent heartbeats; to empty it, run `clusterctl drain {name}`");
        return Err(Refusal::invalid("name", problem));
    }

    set_off(state, name);
    Ok(Reply::Done)
}

pub(super) fn set_off(state: &mut State, name: &NodeName) {
    state.edit_node(name, |node| node.off = true);
    state.warn(
        name,
        "Off",
        "declared off: its tasks may restart elsewhere without waiting for their leases",
    );
}

/// Sets the phase of a lost node's tasks to `Unknown`, except for tasks that had already stopped.
fn mark_unknown(state: &mut State, name: &NodeName) {
    let now_ms = state.clock_ms();
    let live = state.tasks_on(name).filter(|task| !has_stopped(task));
    let ids: Vec<TaskId> = live.map(|task| task.id.clone()).collect();
    for id in ids {
        state.edit_task(&id, |task| {
            task.observed.phase = TaskPhase::Unknown;
            task.observed.since_ms = now_ms;
            task.observed.message = format!("{name} is lost");
        });
    }
}

pub(super) fn record_warnings(
    state: &mut State,
    name: &NodeName,
    session: u64,
    warnings: &[AgentWarning],
) -> OpResult {
    check_session(state, name, session)?;
    for AgentWarning { reason, message, task } in warnings {
        let Some(id) = task else {
            state.warn(name, reason, message);
            continue;
        };

        // A node may only add events to its own tasks.
        if state.task(id).is_some_and(|task| task.node.as_ref() == Some(name)) {
            state.warn(id, reason, message);
        } else {
            state.warn(name, reason, format!("{id}: {message}"));
        }
    }
    Ok(Reply::Done)
}

pub(super) fn record_silence(
    state: &mut State,
    name: &NodeName,
    session: u64,
    silent: bool,
) -> OpResult {
    check_session(state, name, session)?;
    set_silent(state, name, silent);
    Ok(Reply::Done)
}

fn set_silent(state: &mut State, name: &NodeName, silent: bool) {
    if state.node(name).is_some_and(|node| node.silent != silent) {
        state.edit_node(name, |node| {
            node.silent = silent;
            node.off &= silent;
        });

        // Watchers must see that the tasks' readiness has changed.
        state.announce_tasks_on(name);
        announce_isolated(state);
        if silent {
            state.warn(name, "Silent", "node is missing heartbeats; its lease is about to expire")
        } else {
            state.info(name, "HeartbeatResumed", "node is sending heartbeats again")
        }
    }
}

pub(super) fn label(state: &mut State, name: &NodeName, changes: &LabelChanges) -> OpResult {
    let mut node = state.require_node(name)?.clone();
    node.label_overrides.extend(changes.clone());
    node.relabel();
    state.put_node(node);
    daemons::reassign_slots(state);

    let descriptions = changes.iter().map(|(key, value)| match value {
        Some(value) => format!("{key}={value}"),
        None => format!("{key} removed"),
    });
    state.info(name, "Labeled", descriptions.collect::<Vec<_>>().join(", "));

    Ok(Reply::Done)
}

/// Changes a node's taints. A taint that is in both `add` and `remove` is added.
pub(super) fn taint(
    state: &mut State,
    name: &NodeName,
    add: &BTreeSet<String>,
    remove: &BTreeSet<String>,
) -> OpResult {
    let node = state.require_node(name)?.clone();
    let taints = &(&node.taints - remove) | add;
    if taints != node.taints {
        let listed = taints.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        state.info(
            name,
            "Tainted",
            format!("taints: {}", if listed.is_empty() { "none" } else { &listed }),
        );
        state.put_node(Node { taints, ..node });
        daemons::reassign_slots(state);
    }

    Ok(Reply::Done)
}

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
            state.put_volume(require_fresh_snapshot(state, volume));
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
    // The next boot uncordons a node that only its shutdown has cordoned. A repeated request finds
    // the node cordoned by the first one, so it keeps that one's decision.
    let ends_at_boot =
        is_shutdown && node.drain_deadline.map_or(!node.cordoned, |earlier| earlier.ends_at_boot);
    let now_ms = state.clock_ms();
    let mut at_ms = now_ms.saturating_add(u64::try_from(within.as_millis()).unwrap_or(u64::MAX));

    // A node can't postpone a user's deadline.
    if is_shutdown
        && let Some(earlier) = node.drain_deadline
        && earlier.at_ms > now_ms
    {
        at_ms = at_ms.min(earlier.at_ms);
    }

    // Only a user's drain keeps the node cordoned afterwards. A shutdown must not, because a
    // maintenance's own reboot is a shutdown too.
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

/// Records which of a node's probes fail, with an event for each change.
pub(super) fn record_faults(state: &mut State, name: &NodeName, failures: &ProbeFailures) {
    let Some(old_faults) = state.node(name).map(|node| node.faults.clone()) else { return };

    let mut faults = BTreeMap::new();
    for (probe, message) in failures {
        let failing_since_ms = old_faults.get(probe).map(|fault| fault.since_ms);
        if failing_since_ms.is_none() && state.is_relevant(probe) {
            state.warn(name, &format!("{}Failed", probe.condition()), message);
        }

        faults.insert(
            probe.clone(),
            NodeFault {
                message: message.clone(),
                since_ms: failing_since_ms.unwrap_or(state.clock_ms()),
            },
        );
    }
    for probe in old_faults.keys() {
        if !failures.contains_key(probe) && state.is_relevant(probe) {
            state.info(
                name,
                &format!("{}Recovered", probe.condition()),
                format!("{probe} works again"),
            );
        }
    }

    state.edit_node(name, |node| {
        node.faults = faults;
        node.unprobed = false;
    });

    // Whether tasks are reachable depends on the overlay network, so watchers must look again.
    if old_faults.contains_key(&NodeProbe::Overlay) != failures.contains_key(&NodeProbe::Overlay) {
        state.announce_tasks_on(name);
        announce_isolated(state);
    }
}

/// Has watchers look again at [`State::is_isolated`], which depends on all responsive nodes.
fn announce_isolated(state: &mut State) {
    let affected =
        state.nodes().values().filter(|node| node.faults.contains_key(&NodeProbe::Overlay));
    for node in affected.map(|node| node.name.clone()).collect::<Vec<_>>() {
        state.announce_tasks_on(&node);
    }
}

/// Records whether a node's disk is nearly full.
pub(super) fn record_disk_pressure(state: &mut State, name: &NodeName, is_short: bool) {
    if state.node(name).is_none_or(|node| node.disk_pressure == is_short) {
        return;
    }

    state.edit_node(name, |node| node.disk_pressure = is_short);
    if !is_short {
        return state.info(name, "NoDiskPressure", "disk has enough free space again");
    }

    let message = format!(
        "disk is nearly full: no new tasks are scheduled on the node, and writes to thin volumes \
         may soon fail; free some space or run `clusterctl drain {name}`"
    );
    state.warn(name, "DiskPressure", message);
}

/// Records the result of a drain: either the node is empty, or the `blocked` tasks can't leave it.
pub(super) fn record_drain_result(
    state: &mut State,
    name: &NodeName,
    blocked: &[BlockedTask],
) -> OpResult {
    let node = state.require_node(name)?.clone();
    if !node.draining {
        return Err(Refusal::Stale { what: format!("{name} is being drained") });
    }

    let already_reported = node.left_by_drain.unwrap_or_default();
    for BlockedTask { task, reason } in
        blocked.iter().filter(|one| !already_reported.contains(&one.task))
    {
        state.warn(task, "DrainBlocked", format!("task can't be moved off {name}: {reason}"));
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
