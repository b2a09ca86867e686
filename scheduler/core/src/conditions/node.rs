//! The conditions of a node.

use dray_model::ids::NodeName;
use dray_model::node_probe::{NodeProbe, PROBE_FAILED};
use dray_model::usage::{SATURATION_THRESHOLD, TaskUsage};
use dray_model::{Condition, Migration, Node, TaskPhase};

use super::READY;
use crate::load::COST_KNEE;
use crate::outcome::BlockedTask;
use crate::place::waiting::silent_reason;
use crate::place::{ClusterSnapshot, DrainPlan, plan_drain};
use crate::state::State;

pub const DRAINED: &str = "Drained";
const HEADROOM: &str = "Headroom";

/// Number of blocked tasks that the message of a failed drain names. Few, so that the message stays
/// readable.
const BLOCKED_TASKS_NAMED: usize = 5;

/// Returns a node's conditions: `Ready`, `Drained` and those of its probes.
/// For a draining node, this simulates the whole drain.
pub fn of_node(state: &State, node: &Node) -> Vec<Condition> {
    let probes = NodeProbe::CONDITIONS.map(|kind| probed(state, node, kind));
    [ready(state, node), drained(state, node)].into_iter().chain(probes).collect()
}

/// Whether a node's condition `Ready` is true.
pub fn is_node_ready(state: &State, node: &Node) -> bool {
    ready(state, node).status
}

/// Returns the false condition `Headroom` if a node uses most of its CPU or memory, and otherwise
/// `None`.
pub fn of_contention(node: &Node, used: TaskUsage) -> Option<Condition> {
    let capacity = node.info.capacity;
    let cpu = used.cpu_millis as f32 / capacity.cpu_millis.max(1) as f32;
    let memory = used.working_set_bytes as f32 / capacity.memory_bytes.max(1) as f32;
    let (share, resource) = if cpu > memory { (cpu, "CPU") } else { (memory, "memory") };
    if share < COST_KNEE {
        return None;
    }

    let message = format!("{:.0}% of the node's {resource} is in use", share * 100.0);
    Some(if share < SATURATION_THRESHOLD {
        Condition::unmet(HEADROOM, "Contended", message)
    } else {
        Condition::failed(HEADROOM, "Saturated", message)
    })
}

fn probed(state: &State, node: &Node, kind: &'static str) -> Condition {
    match state.faults_of(node).find(|(probe, _)| probe.condition() == kind) {
        Some((_, fault)) => Condition::unmet(kind, PROBE_FAILED, &fault.message),
        None if node.is_responsive() => Condition::met(kind, "NoFailure", ""),
        None => Condition::unmet(kind, "Unknown", ""),
    }
}

fn ready(state: &State, node: &Node) -> Condition {
    match (node.is_ready(), node.silent) {
        (false, _) => Condition::unmet(READY, "Lost", "the node is lost"),
        (true, true) => Condition::unmet(READY, "Silent", silent_reason(&node.name)),
        (true, false) => match state.blocking_fault(node) {
            Some((_, fault)) => Condition::unmet(READY, "Failing", &fault.message),
            None => Condition::met(READY, "Heartbeating", ""),
        },
    }
}

/// Returns the condition `Drained`. It is unmet while the drain is under way, and failed if waiting
/// won't help: there is no drain, the node is lost, or the remaining tasks can't leave.
fn drained(state: &State, node: &Node) -> Condition {
    let name = &node.name;
    if !node.draining {
        return Condition::failed(DRAINED, "NotDraining", "the node is not being drained");
    }
    if !node.is_ready() {
        return Condition::failed(DRAINED, "Lost", "the node was lost while it was being drained");
    }

    let DrainPlan { mut leaving, mut blocked, .. } = plan_drain(ClusterSnapshot::new(state), name);
    // Only the leader knows the measured loads, so it records what they change.
    for (task, reason) in &node.blocked_by_load {
        if let Some(index) = leaving.iter().position(|other| other == task) {
            blocked.push(BlockedTask { task: leaving.remove(index), reason: reason.clone() });
        }
    }

    let progress = format!("{} left to migrate from {name}", leaving.len());

    if let Some(migration) = describe_active_migration(state, name) {
        return Condition::unmet(DRAINED, "Draining", format!("{progress}; {migration}"));
    }

    if !leaving.is_empty() {
        let stopping = state.tasks_on(name).find(|task| task.observed.phase == TaskPhase::Stopping);
        let message = match stopping {
            Some(task) => {
                format!("{progress}; {} is stopping, within its `terminationGracePeriod`", task.id)
            }
            None => progress,
        };
        return Condition::unmet(DRAINED, "Draining", message);
    }

    if blocked.is_empty() {
        Condition::met(DRAINED, "Empty", "no tasks are left to migrate")
    } else {
        Condition::failed(DRAINED, "Blocked", describe_blocked(node, &blocked))
    }
}

/// Describes a migration that a node's drain waits for, preferably one off the node.
fn describe_active_migration(state: &State, node: &NodeName) -> Option<String> {
    let active = || state.migrations().values().filter(|migration| !migration.is_finished());
    if let Some(Migration { id, task, target, .. }) = active().find(|m| m.source == *node) {
        return Some(format!("migrating {task} to {target} ({id})"));
    }

    // A migration to the node counts too, because it may still put a task there.
    let Migration { id, task, source, .. } = active().find(|m| m.target == *node)?;
    Some(format!("waiting for {task} to arrive from {source} ({id}), before it can leave again"))
}

/// Formats the first few tasks that can't leave a node, one per line.
fn describe_blocked(node: &Node, blocked: &[BlockedTask]) -> String {
    let mut lines = Vec::new();
    for BlockedTask { task, reason } in blocked.iter().take(BLOCKED_TASKS_NAMED) {
        lines.push(format!("{task} is still on {}: {reason}", node.name));
    }
    if blocked.len() > lines.len() {
        lines.push(format!("and {} more", blocked.len() - lines.len()));
    }
    lines.join("\n")
}
