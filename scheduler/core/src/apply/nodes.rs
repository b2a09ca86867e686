//! Nodes come, go, and are closed for new tasks.

use super::abort::abort_where;
use super::checkpoints::{fail_where, restore_on};
use super::copies::require_fresh_snapshot;
use super::daemons;
use super::levels::seat_first;
use crate::outcome::{Blocked, Reply};
use crate::refusal::Refusal;
use crate::replication::VolumeGroup;
use crate::state::{State, has_stopped};
use dray_model::event::Level as Severity;
use dray_model::ids::{NodeName, TaskId};
use dray_model::node::{About, LabelChanges};
use dray_model::validate::Violation;
use dray_model::{Liveness, MigrationPhase, Node, Task, TaskPhase};
use std::collections::BTreeSet;

/// An agent began a session. What the node owned, it still owns: a node that
/// was lost in between finds its tasks as they are, or given to others.
pub(super) fn register(state: &mut State, name: &NodeName, about: &About) -> Result<Reply, Refusal> {
    check_addresses(state, name, about)?;
    match state.node(name).cloned() {
        Some(old) => welcome_back(state, old, about),
        None => join(state, name, about)?,
    }
    daemons::seat_all(state);
    let session = state.begin_session(name);
    Ok(Reply::Session { session })
}

/// Refuses a new address that a ready node has. A lost node's address is free, so that machines can swap theirs. A node may always
/// keep the addresses that it has, so that nobody can lock it out.
fn check_addresses(state: &State, name: &NodeName, new: &About) -> Result<(), Refusal> {
    let shared = |node: &Node| {
        [node.about.underlay_ip == new.underlay_ip, node.about.peer_address == new.peer_address]
    };
    if state.node(name).is_some_and(|own| shared(own) == [true; 2]) {
        return Ok(());
    }
    let mut others =
        state.nodes().values().filter(|node| node.name != *name && node.liveness == Liveness::Ready);
    let Some(owner) = others.find(|node| shared(node).contains(&true)) else { return Ok(()) };
    let About { underlay_ip, peer_address, .. } = &owner.about;
    let problem =
        format!("{} has {underlay_ip} and {peer_address}; give {name} addresses of its own", owner.name);
    Err(Refusal::Invalid { violations: vec![Violation { field: "address".into(), problem }] })
}

fn welcome_back(state: &mut State, old: Node, about: &About) {
    let name = old.name.clone();
    let booted = old.about.boot_id != about.boot_id;
    if booted {
        abort_of_node(state, &name, "was started anew");
    }
    let came_back = old.liveness == Liveness::Lost;
    let since_ms = if came_back { state.clock_ms() } else { old.since_ms };
    let mut node = Node { about: about.clone(), liveness: Liveness::Ready, since_ms, ..old.clone() };
    relabel(&mut node);
    if node != old {
        state.put_node(node);
    }
    if came_back {
        note(state, Severity::Info, &name, "Ready", "is back".into());
    }
    set_silent(state, &name, false);
    if booted {
        restore_on(state, &name);
    }
}

fn join(state: &mut State, name: &NodeName, about: &About) -> Result<(), Refusal> {
    let (cidr, now_ms) = (state.cidr(), state.clock_ms());
    let no_address = || Refusal::NoAddress { cidr: cidr.to_string() };
    let overlay_ip = state.addresses_mut().rejoin(name.as_str()).ok_or_else(no_address)?;
    state.put_node(Node {
        name: name.clone(),
        about: about.clone(),
        overlay_ip,
        liveness: Liveness::Ready,
        since_ms: now_ms,
        cordoned: false,
        draining: false,
        draining_since_ms: 0,
        deleting: false,
        registered_ms: now_ms,
        silent: false,
        disk_pressure: false,
        left_by_drain: None,
        relabelled: LabelChanges::new(),
        taints: BTreeSet::new(),
    });
    end_tasks_of_predecessor(state, name);
    seat_first(state, name);
    note(state, Severity::Info, name, "Registered", format!("with address {overlay_ip}"));
    Ok(())
}

/// A deleted node's tasks may still name it, if no other node has taken them yet. Their volumes were given up with that node, so a
/// new node of the same name must not resume them. They are placed again, which gives them volumes.
fn end_tasks_of_predecessor(state: &mut State, name: &NodeName) {
    let has_volumes =
        |task: &&Task| state.template(&task.id.workload, task.revision).is_some_and(|t| t.has_volumes());
    let left = state.tasks_on(name).filter(has_volumes).filter(|task| !state.has_ended(task));
    for id in left.map(|task| task.id.clone()).collect::<Vec<_>>() {
        state.edit_task(&id, |task| task.observed.phase = TaskPhase::Stopped);
    }
}

/// Whether a session is the node's present one and not lost.
pub(super) fn check_session(state: &State, name: &NodeName, session: u64) -> Result<(), Refusal> {
    let node = existing(state, name)?;
    let current = state.session(name) == Some(session) && node.liveness == Liveness::Ready;
    if current { Ok(()) } else { Err(Refusal::SessionOver { node: name.clone(), session }) }
}

/// Ends the migrations and checkpoints that can't go on without a node.
///
/// A *target* that is gone can't ask for the commit any more: abort. A
/// *source* that is gone may have sent everything before: once the target was
/// prepared, the target decides, by asking for the commit or by saying that it
/// can't; a deadline bounds the wait, as long as for a task that is known to be
/// frozen. Before that nothing can have been sent: abort.
fn abort_of_node(state: &mut State, name: &NodeName, failure: &str) {
    fail_where(state, &format!("{name} {failure}"), |checkpoint| checkpoint.node == *name);
    abort_where(state, &format!("{name} {failure}"), |m| {
        m.target == *name || (m.source == *name && m.phase < MigrationPhase::Prepared)
    });
    let now_ms = state.clock_ms();
    let sending = state.migrations().values().filter(|m| m.source == *name && m.phase.is_transfer());
    for mut migration in sending.cloned().collect::<Vec<_>>() {
        let deadline_ms = now_ms.saturating_add(migration.terms.frozen_ms(migration.forced));
        migration.deadline_ms = Some(migration.deadline_ms.map_or(deadline_ms, |ms| ms.min(deadline_ms)));
        state.put_migration(migration);
    }
}

/// The leader's verdict on a silent session, and what follows from it. The
/// session's number makes it a compare-and-set: a verdict that crossed a new
/// registration on its way through the log is void.
pub(super) fn lose(state: &mut State, name: &NodeName, session: u64) -> Result<Reply, Refusal> {
    check_session(state, name, session)?;
    let now_ms = state.clock_ms();
    state.edit_node(name, |node| {
        node.liveness = Liveness::Lost;
        node.silent = false;
        node.since_ms = now_ms;
    });
    note(state, Severity::Warning, name, "Lost", "no longer heard from".into());
    abort_of_node(state, name, "is lost");
    mark_unknown(state, name);
    Ok(Reply::Done)
}

/// Nobody knows what becomes of the tasks of a lost node, except for those that had stopped.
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

pub(super) fn warn(
    state: &mut State,
    name: &NodeName,
    session: u64,
    warnings: &[(String, String)],
) -> Result<Reply, Refusal> {
    check_session(state, name, session)?;
    for (reason, message) in warnings {
        state.event(Severity::Warning, format!("node/{name}"), reason, message.clone());
    }
    Ok(Reply::Done)
}

pub(super) fn note_silence(
    state: &mut State,
    name: &NodeName,
    session: u64,
    silent: bool,
) -> Result<Reply, Refusal> {
    check_session(state, name, session)?;
    set_silent(state, name, silent);
    Ok(Reply::Done)
}

fn set_silent(state: &mut State, name: &NodeName, silent: bool) {
    if state.node(name).is_some_and(|node| node.silent != silent) {
        state.edit_node(name, |node| node.silent = silent);
        match silent {
            true => note(state, Severity::Warning, name, "Silent", "its lease is about to end".into()),
            false => note(state, Severity::Info, name, "HeardAgain", "its heartbeats arrive".into()),
        }
    }
}

pub(super) fn label(state: &mut State, name: &NodeName, changes: &LabelChanges) -> Result<Reply, Refusal> {
    let mut node = existing(state, name)?;
    node.relabelled.extend(changes.clone());
    relabel(&mut node);
    state.put_node(node);
    daemons::seat_all(state);
    let words = changes.iter().map(|(key, value)| match value {
        Some(value) => format!("{key}={value}"),
        None => format!("{key} removed"),
    });
    note(state, Severity::Info, name, "Labelled", words.collect::<Vec<_>>().join(", "));
    Ok(Reply::Done)
}

pub(super) fn taint(
    state: &mut State,
    name: &NodeName,
    add: &BTreeSet<String>,
    remove: &BTreeSet<String>,
) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    let taints = &(&node.taints - remove) | add;
    if taints != node.taints {
        let all = taints.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
        note(
            state,
            Severity::Info,
            name,
            "Tainted",
            format!("taints: {}", if all.is_empty() { "none" } else { &all }),
        );
        state.put_node(Node { taints, ..node });
        daemons::seat_all(state);
    }
    Ok(Reply::Done)
}

/// What users have said of a label counts instead of what the agent says.
fn relabel(node: &mut Node) {
    for (key, value) in &node.relabelled {
        match value {
            Some(value) => node.about.labels.insert(key.clone(), value.clone()),
            None => node.about.labels.remove(key),
        };
    }
}

pub(super) fn cordon(state: &mut State, name: &NodeName) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if !node.cordoned {
        state.edit_node(name, |node| node.cordoned = true);
        note(state, Severity::Info, name, "Cordoned", "takes no new tasks".into());
    }
    Ok(Reply::Done)
}

pub(super) fn uncordon(state: &mut State, name: &NodeName) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if node.cordoned {
        state.edit_node(name, |node| {
            node.cordoned = false;
            node.draining = false;
            node.left_by_drain = None;
            node.deleting = false;
        });
        daemons::seat_all(state);
        note(state, Severity::Info, name, "Uncordoned", "takes tasks again".into());
    }
    Ok(Reply::Done)
}

/// Marks the node; the planner moves its tasks. [`crate::place::plan_drain`] tells how that will go.
pub(super) fn drain(state: &mut State, name: &NodeName) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if !node.draining {
        let now_ms = state.clock_ms();
        state.edit_node(name, |node| {
            node.cordoned = true;
            node.draining = true;
            node.draining_since_ms = now_ms;
        });
        note(state, Severity::Info, name, "Draining", "its tasks are being moved away".into());
        let idle = VolumeGroup::on_node(state, name).filter(|group| group.is_idle() && group.has_replicas());
        for volume in idle.flat_map(|group| group.to_vec()).collect::<Vec<_>>() {
            state.put_volume(require_fresh_snapshot(state, volume));
        }
    }
    Ok(Reply::Done)
}

/// Records whether a node's disk is nearly full.
pub(super) fn note_disk_pressure(state: &mut State, name: &NodeName, is_short: bool) {
    if state.node(name).is_none_or(|node| node.disk_pressure == is_short) {
        return;
    }
    state.edit_node(name, |node| node.disk_pressure = is_short);
    if is_short {
        let message = format!(
            "its disk is nearly full, so it gets no new tasks, and writes to thin volumes may soon fail; free some space, \
             or run `clusterctl drain {name}`"
        );
        note(state, Severity::Warning, name, "DiskPressure", message);
    } else {
        note(state, Severity::Info, name, "NoDiskPressure", "its disk has free space again".into());
    }
}

/// Says that a drain has emptied its node, or why tasks can't leave.
pub(super) fn settle_drain(
    state: &mut State,
    name: &NodeName,
    blocked: &[Blocked],
) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if !node.draining {
        return Err(Refusal::Overtaken { what: format!("{name} is being drained") });
    }
    let told = node.left_by_drain.unwrap_or_default();
    for Blocked { task, reason } in blocked.iter().filter(|one| !told.contains(&one.task)) {
        state.event(
            Severity::Warning,
            format!("task/{task}"),
            "CannotLeave",
            format!("stays on {name}: {reason}"),
        );
    }
    let left: Vec<String> = blocked.iter().map(|one| one.task.to_string()).collect();
    match left.is_empty() {
        true => note(state, Severity::Info, name, "Drained", "no task is left to move".into()),
        false => {
            note(state, Severity::Warning, name, "NotDrained", format!("{} can't leave", left.join(", ")))
        }
    }
    state.edit_node(name, |node| {
        node.left_by_drain = Some(blocked.iter().map(|one| one.task.clone()).collect())
    });
    Ok(Reply::Done)
}

pub(super) fn existing(state: &State, name: &NodeName) -> Result<Node, Refusal> {
    state.node(name).cloned().ok_or_else(|| Refusal::UnknownNode { node: name.clone() })
}

pub(super) fn note(state: &mut State, level: Severity, name: &NodeName, reason: &str, message: String) {
    state.event(level, format!("node/{name}"), reason, message);
}
