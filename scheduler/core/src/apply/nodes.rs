//! Node lifecycle: registration, loss, labels, taints and probes.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::event::AgentWarning;
use dray_model::ids::{NodeName, TaskId};
use dray_model::node::{LabelChanges, NodeInfo};
use dray_model::node_probe::{NodeFault, NodeProbe, ProbeFailures};
use dray_model::{Liveness, MigrationPhase, Node, Task, TaskPhase};

use super::abort::abort_where;
use super::checkpoint_restore::restore_checkpoints_after_reboot;
use super::checkpoints::fail_where;
use super::cluster_version::init_witnesses;
use super::restart::restart_services_after_reboot;
use super::volume_replicas::with_replica_resync_due;
use super::{daemons, draining, network, stale_assumption};
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::{State, has_stopped};
use crate::version::ClusterVersion;
use crate::volume_replication::VolumeGroup;

/// Registers a node agent's new session with the leader. The node keeps the tasks it owns; if it
/// was declared lost since its last session, some may have been reassigned.
pub(super) fn register(state: &mut State, name: &NodeName, info: &NodeInfo) -> OpResult {
    let info = &state.trust().limit(name, info)?;
    check_addresses(state, name, info)?;
    check_public_key(state, name, info)?;

    let reported_before =
        state.node(name).map(|old| old.info.capabilities.host_user_addresses.clone());
    match state.node(name).cloned() {
        Some(old) => reregister(state, old, info),
        None => join(state, name, info)?,
    }
    if reported_before.unwrap_or_default() != info.capabilities.host_user_addresses {
        network::avoid_host_users(state);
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
        abort_work_of_node(state, &name, "was rebooted");
    }

    let was_lost = old.liveness == Liveness::Lost;
    let mut node = reregistered_record(&old, info, state.clock_ms());
    // A drain's deadline doesn't outlast a reboot.
    let ended_deadline = if has_rebooted { node.drain_deadline.take() } else { None };
    if node != old {
        state.put_node(node);
    }

    if was_lost {
        state.info(&name, "Ready", "node is ready again");
        announce_isolation(state);
    }

    set_silent(state, &name, false);
    if has_rebooted {
        mark_finishing_as_exited(state, &name);
        restore_checkpoints_after_reboot(state, &name);
        restart_services_after_reboot(state, &name);
        record_reboot(state, &old);
        resync_replicas_on(state, &name);
    }

    // A node that was cordoned only for its own shutdown accepts tasks again.
    if ended_deadline.is_some_and(|deadline| deadline.ends_at_boot) && !old.deleting {
        let _exists = draining::uncordon(state, &name);
    }
}

/// Returns the record of a known node that has registered again, with the description `info`.
fn reregistered_record(old: &Node, info: &NodeInfo, now_ms: u64) -> Node {
    let has_rebooted = old.info.boot_id != info.boot_id;
    let was_lost = old.liveness == Liveness::Lost;
    let mut node = Node {
        info: info.clone(),
        liveness: Liveness::Ready,
        since_ms: if was_lost { now_ms } else { old.since_ms },
        off: false,
        expired_lease_ms: 0,
        unprobed: old.unprobed || has_rebooted,
        ..old.clone()
    };
    // `info` has only the labels that the agent reports, so apply the users' changes again.
    node.relabel();

    if has_rebooted || was_lost {
        // The machine may have been repaired, but its probes need time to show that. Reset the age
        // of each fault, so that the old fault doesn't evict the node's tasks in the meantime.
        for fault in node.faults.values_mut() {
            fault.since_ms = now_ms;
        }
    }

    node
}

/// Records an event for a node's reboot, and moves the tasks that the reboot has ended back to
/// `Preparing`, with one more restart. They would otherwise count as ready until the agent reports.
fn record_reboot(state: &mut State, node: &Node) {
    let interrupted: Vec<TaskId> = state
        .tasks_on(&node.name)
        .filter(|task| is_restarted_by_reboot(state, task))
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
}

/// Whether a task starts again because its node has rebooted. A failing machine often takes its
/// tasks down shortly before.
fn is_restarted_by_reboot(state: &State, task: &Task) -> bool {
    match task.observed.phase {
        TaskPhase::Running | TaskPhase::Unknown => true,
        TaskPhase::BackOff | TaskPhase::Failed | TaskPhase::Stopping => {
            task.desired == dray_model::DesiredState::Run
                && state.cluster_version() >= ClusterVersion::V2
        }
        TaskPhase::Pending | TaskPhase::Preparing | TaskPhase::Exited | TaskPhase::Stopped => false,
    }
}

/// Stops counting the replicas on a rebooted node as in sync, because it may have a new disk. That
/// is done only where the volume's own node is ready to send them again.
fn resync_replicas_on(state: &mut State, name: &NodeName) {
    let replicated_here: Vec<_> = VolumeGroup::all(state)
        .filter(|group| group.is_in_sync() && group.replica_node() == Some(name))
        .filter(|group| state.is_ready(&group.first().node))
        .flat_map(|group| group.to_vec())
        .collect();
    for volume in replicated_here {
        state.put_volume(with_replica_resync_due(state, volume));
    }
}

fn join(state: &mut State, name: &NodeName, info: &NodeInfo) -> Result<(), Refusal> {
    if state.cluster_version() >= ClusterVersion::V2 && info.capabilities.public_key.is_empty() {
        let cause = "set `encryption = \"wireguard\"` in its node-agent.toml";
        network::check_may_join_unencrypted(state, name, cause)?;
    }

    let cidr = state.cidr();
    let now_ms = state.clock_ms();
    let no_address = || Refusal::NoAddress { cidr: cidr.to_string() };
    let overlay_ip = state.addresses_mut().allocate_for(name.as_str()).ok_or_else(no_address)?;
    state.put_node(Node::new(name.clone(), info.clone(), overlay_ip, now_ms));
    stop_tasks_of_predecessor(state, name);
    init_witnesses(state, name);
    announce_isolation(state);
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
fn abort_work_of_node(state: &mut State, name: &NodeName, failure: &str) {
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
    abort_work_of_node(state, name, "is lost");
    mark_unknown(state, name);
    announce_isolation(state);

    Ok(Reply::Done)
}

pub(super) fn expire_leases(
    state: &mut State,
    name: &NodeName,
    session: u64,
    lease_ms: u64,
) -> OpResult {
    if state.require_node(name)?.is_ready() || state.session(name).unwrap_or_default() != session {
        return Err(stale_assumption(format!("{name} is lost")));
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
    mark_finishing_as_exited(state, name);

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

/// Completes the tasks of a lost or rebooted node that were only waiting for their sidecars to
/// stop, so that they don't run again.
fn mark_finishing_as_exited(state: &mut State, name: &NodeName) {
    let now_ms = state.clock_ms();
    let finishing = state.tasks_on(name).filter(|task| state.is_finishing(task));
    let ids: Vec<TaskId> = finishing.map(|task| task.id.clone()).collect();
    for id in ids {
        state.edit_task(&id, |task| {
            task.observed.phase = TaskPhase::Exited;
            task.observed.since_ms = now_ms;
            task.observed.is_finishing = false;
            task.observed.message.clear();
            for container in &mut task.observed.containers {
                container.running = false;
                container.ready = false;
            }
        });
        super::volumes::mark_used_if_started(state, &id);
        state.info(&id, "Exited", format!("{name} went down while the sidecars were stopping"));
    }
}

/// Records an agent's warnings as events, each on the task that it names or else on the node.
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
        announce_isolation(state);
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
    let mut taints = node.taints.clone();
    taints.retain(|taint| !remove.contains(taint));
    taints.extend(add.iter().cloned());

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

/// Records which of a node's probes fail, with an event for each change. The probe of a network
/// link that no IP pool uses is irrelevant: its fault is recorded, but causes no event.
pub(super) fn record_faults(state: &mut State, name: &NodeName, failures: &ProbeFailures) {
    let Some(old_faults) = state.node(name).map(|node| node.faults.clone()) else { return };

    let mut faults = BTreeMap::new();
    for (probe, message) in failures {
        let since_ms = old_faults.get(probe).map_or(state.clock_ms(), |old| old.since_ms);
        faults.insert(probe.clone(), NodeFault { message: message.clone(), since_ms });

        if !old_faults.contains_key(probe) && state.is_probe_relevant(probe) {
            state.warn(name, &format!("{}Failed", probe.condition()), message);
        }
    }

    for probe in old_faults.keys() {
        if !failures.contains_key(probe) && state.is_probe_relevant(probe) {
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

    // Whether tasks count as reachable depends on the overlay probe, although their records don't
    // change. If that probe has failed or recovered, have API watches render the tasks again.
    if old_faults.contains_key(&NodeProbe::Overlay) != failures.contains_key(&NodeProbe::Overlay) {
        state.announce_tasks_on(name);
        announce_isolation(state);
    }
}

/// Has watchers look again at [`State::is_isolated`], which depends on all responsive nodes.
fn announce_isolation(state: &mut State) {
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
