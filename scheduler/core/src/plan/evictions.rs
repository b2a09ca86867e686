//! Moves tasks off nodes that can't serve them, whatever the balancer's mode.

use std::cmp::Reverse;

use dray_model::node_probe::NodeProbe;
use dray_model::spec::{MigrationFallback, NodeLossPolicy, WorkloadSpec};
use dray_model::{DesiredState, MigrationReason, Node, NodeName, Task, TaskPhase, Volume};

use super::Plan;
use crate::checkpoints;
use crate::command::Op;
use crate::disruption_budget::DisruptionBudgets;
use crate::place::replacing::start_constraints;
use crate::place::room::{DISPLACED_MAX, automatic_target, relieving};
use crate::place::{
    ClusterSnapshot, Horizon, Ranking, TaskRequirements, check_capacity, is_crashing,
    stop_and_move, to_drain,
};
use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// How long a probe must fail before tasks leave. Other nodes may be about to report the same.
/// Twice an agent's `PROBE_INTERVAL`, so that each has probed meanwhile.
const FAULT_DELAY_MS: u64 = 10_000;
/// How long it must fail before a task that hasn't migrated is restarted, unless its lease is
/// longer. A judgment, between the task's outage and the loss of its memory to a fault that would
/// have passed.
const RESTART_DELAY_MS: u64 = 60_000;
/// As many as a node migrates at once by default.
const EVICTIONS_PER_NODE_MAX: usize = 2;
/// How many of an eviction's tasks are tried. Looking for a target ranks all nodes, which is slow.
/// A few times `DISPLACED_MAX`, so that some tasks without a target don't hide the others.
const TASKS_TRIED_MAX: usize = 4 * DISPLACED_MAX;
/// Smaller volumes don't relieve a disk. Below this, the space gained isn't worth a migration.
const RELIEVING_BYTES_MIN: u64 = 256 << 20;

/// Tasks of which one or more should leave their node.
struct Eviction<'a> {
    tasks: Vec<&'a Task>,
    reason: String,
    /// When the probe began to fail, if that is the reason.
    fault_since_ms: Option<u64>,
}

pub(super) fn plan_evictions<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    plan: &mut Plan,
) {
    for node in
        snapshot.state().nodes().values().filter(|node| node.is_responsive() && !node.draining)
    {
        if let Some(eviction) = affected_by_fault(snapshot, node)
            .or_else(|| overcommitting(snapshot, node))
            .or_else(|| filling_disk(snapshot, node))
            && super::drain::outgoing_migrations(snapshot.state(), &node.name)
                < EVICTIONS_PER_NODE_MAX
        {
            evict_one(snapshot, budgets, eviction, plan);
        }
    }
}

/// Plans the departure of the first of an eviction's tasks that can migrate or, if none can, of the
/// first that may restart elsewhere. Only one task leaves in each pass, because that may be enough.
fn evict_one<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    eviction: Eviction<'a>,
    plan: &mut Plan,
) {
    let Eviction { mut tasks, reason, fault_since_ms } = eviction;
    tasks.retain(|task| {
        task.desired == DesiredState::Run && !snapshot.is_leaving(task) && budgets.allows(task)
    });
    tasks.truncate(TASKS_TRIED_MAX);

    for task in &tasks {
        if let Some(target) = automatic_target(snapshot, task) {
            budgets.take(task);
            snapshot.migrate(task, &target);
            plan.push_migration(&task.id, target, MigrationReason::Eviction { detail: reason });
            return;
        }
    }

    // No task can migrate. A restart loses the task's memory, which only a failing probe justifies,
    // and not a shortage of capacity.
    let Some(fault_since_ms) = fault_since_ms else { return };
    for task in &tasks {
        if let Some(stop) = restart_elsewhere(snapshot, task, fault_since_ms) {
            let event = Op::RecordEvent {
                object: format!("task/{}", task.id),
                reason: "Evicted".into(),
                message: format!("{reason}: restarting on another node, because it can't migrate"),
            };
            budgets.take(task);
            plan.push_for(&task.id, Op::Batch { steps: vec![stop, event] }, reason);
            return;
        }
    }
}

/// Returns the command that restarts a task of a faulty node on another node, if that is justified.
fn restart_elsewhere(
    snapshot: &ClusterSnapshot<'_>,
    task: &Task,
    fault_since_ms: u64,
) -> Option<Op> {
    let state = snapshot.state();
    let spec = &state.workload(&task.id.workload)?.spec;
    let node = task.node.as_ref()?;
    if !spec.migration.automatic || task.migration.is_some() {
        return None;
    }

    // Wait while another task of this node is stopping. Its replacement has reserved nothing yet,
    // so several tasks would otherwise be stopped for the same free capacity.
    if state
        .tasks_on(node)
        .any(|other| other.desired == DesiredState::Stop && other.suspended.is_none())
    {
        return None;
    }

    // A crashing task has no memory to lose.
    if !is_crashing(task) && !is_worth_losing_memory(snapshot, task, spec, fault_since_ms) {
        return None;
    }

    // Stop the task only if another node could run it. Its volumes would move there too.
    let mut constraints = start_constraints(snapshot, task, spec);
    constraints.needs.pinned_node = None;
    if Ranking::new(snapshot, constraints).nodes().all(|other| other.name == *node) {
        return None;
    }

    stop_and_move(snapshot, task)
}

/// Whether a fault of its node justifies restarting a working task: its workload allows that, it
/// has no prospect of migrating, and the fault has outlasted both `RESTART_DELAY_MS` and its lease.
fn is_worth_losing_memory(
    snapshot: &ClusterSnapshot<'_>,
    task: &Task,
    spec: &WorkloadSpec,
    fault_since_ms: u64,
) -> bool {
    let state = snapshot.state();

    // If a task with volumes has started on this node during the fault, an earlier eviction has
    // stopped it and failed to move the volumes. Don't stop it again for nothing.
    let volume_move_failed = spec.template.has_volumes() && task.observed.since_ms > fault_since_ms;
    let is_allowed = spec.node_loss() == NodeLossPolicy::Restart
        || spec.migration.fallback == MigrationFallback::Restart;
    let due_ms = fault_since_ms + RESTART_DELAY_MS.max(state.epoch_grants().lease_ms(&task.id));
    let is_stuck = snapshot.now_ms() >= due_ms && !may_migrate_soon(snapshot, task);
    is_allowed && is_stuck && !volume_move_failed
}

fn may_migrate_soon(snapshot: &ClusterSnapshot<'_>, task: &Task) -> bool {
    task.paused
        || task.observed.phase != TaskPhase::Running
        || task.migration_history.urgent_retry_ms() > Some(snapshot.now_ms())
        || checkpoints::checkpoint_in_progress(snapshot.state(), &task.id).is_some()
}

/// Returns an eviction of the node's tasks that depend on one of its failing probes (the agent's
/// checks of its machine).
fn affected_by_fault<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<Eviction<'a>> {
    // After a reboot, the recorded faults may be outdated.
    if node.unprobed {
        return None;
    }

    let state = snapshot.state();
    for (probe, fault) in state.faults_of(node) {
        // A migration needs the disk, so a node whose disk fails gives up its lease instead.
        if *probe == NodeProbe::Disk {
            continue;
        }

        // If the probe fails on most nodes, all their tasks would rush to the first that recovers.
        // Give the other nodes time to report the same fault before judging that.
        let is_recent = snapshot.now_ms() < fault.since_ms + FAULT_DELAY_MS;
        if is_recent || state.failing_percent(probe) > 50 {
            continue;
        }

        let mut tasks = to_drain(state, &node.name);
        tasks.retain(|task| depends_on_probe(state, task, probe));
        if !tasks.is_empty() {
            return Some(Eviction {
                tasks,
                reason: format!("node condition: {probe} fails on {}", node.name),
                fault_since_ms: Some(fault.since_ms),
            });
        }
    }

    None
}

fn depends_on_probe(state: &State, task: &Task, probe: &NodeProbe) -> bool {
    let Some(template) = state.template_of(task) else { return false };
    let needs = TaskRequirements {
        floating_ip: Ok(task.floating_ip),
        ..TaskRequirements::of_template(template)
    };
    needs.depends_on(probe)
}

/// Returns the tasks that could relieve a node which a resize has overcommitted.
fn overcommitting<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<Eviction<'a>> {
    let capacity = node.info.allocatable();
    check_capacity(snapshot.state().used(&node.name), capacity).err()?;
    let state = snapshot.state();
    if state.tasks_on(&node.name).any(|task| !state.is_wanted(&task.id)) {
        return None;
    }

    let blocker =
        check_capacity(snapshot.reserved(&node.name, Horizon::AfterDepartures).amounts, capacity)
            .err()?;

    Some(Eviction {
        tasks: relieving(snapshot, node, &blocker),
        reason: format!("capacity: {} is overcommitted", node.name),
        fault_since_ms: None,
    })
}

/// Returns the tasks with the largest volumes on a node under disk pressure, unless space is about
/// to be freed.
fn filling_disk<'a>(snapshot: &ClusterSnapshot<'a>, node: &Node) -> Option<Eviction<'a>> {
    let state = snapshot.state();
    if !node.disk_pressure || is_freeing_disk(state, &node.name) {
        return None;
    }

    let mut tasks = to_drain(state, &node.name);
    tasks.retain(|task| snapshot.volumes(task).used_bytes() >= RELIEVING_BYTES_MIN);
    tasks.retain(|task| can_move_to_third_node(state, task));
    tasks.sort_by_cached_key(|task| Reverse(snapshot.volumes(task).used_bytes()));
    Some(Eviction {
        tasks,
        reason: format!("capacity: the disk of {} is nearly full", node.name),
        fault_since_ms: None,
    })
}

/// Whether a task's volumes could move to a node that doesn't have their replica. On the replica's
/// node, they would only swap roles: the copy on the full disk may become the replica.
fn can_move_to_third_node(state: &State, task: &Task) -> bool {
    let Some(group) = VolumeGroup::of_slot(state, &task.id) else { return false };
    state
        .nodes()
        .values()
        .any(|other| group.may_move_to(other) && group.replica_node() != Some(&other.name))
}

fn is_freeing_disk(state: &State, node: &NodeName) -> bool {
    state.volumes().discarded_on(node).next().is_some()
        || state.volumes().records().values().any(|volume| has_temporary_copy(volume, node))
        || state.migrations().values().any(|one| one.source == *node && !one.phase.is_final())
}

fn has_temporary_copy(volume: &Volume, node: &NodeName) -> bool {
    volume.base_on(node).is_some()
        || volume.retired_replica.as_ref().is_some_and(|retired| retired.node == *node)
}
