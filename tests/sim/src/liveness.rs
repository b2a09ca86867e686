//! What must become true once faults stop, whatever the user has asked for.
//!
//! Whether a task fits on a node is decided here again, independently of the scheduler.

use dray_model::ids::InstanceId;
use dray_model::maintenance::MaintenancePhase;
use dray_model::spec::WorkloadSpec;
use dray_model::{Node, Task};
use dray_scheduler_core::State;
use dray_scheduler_core::conditions::{DRAINED, of_node};
use dray_scheduler_core::place::{TaskRequirements, waiting};
use dray_scheduler_core::volume_replication::VolumeGroup;

use crate::kernel::ContainerState;
use crate::names::number_of;
use crate::world::World;

/// Returns something that the cluster has yet to do.
pub fn stuck(world: &World) -> Option<String> {
    let Some(state) = world.latest() else { return Some("no scheduler is running".into()) };
    let is_back =
        |node: &crate::node::Node| node.up && state.node(&node.name()).is_some_and(Node::is_ready);
    if !world.nodes.values().all(is_back) {
        return Some("a node is down".into());
    }

    frozen(world)
        .or_else(|| unfinished_operation(state))
        .or_else(|| state.tasks().values().find_map(|task| stuck_task(world, state, task)))
        .or_else(|| VolumeGroup::all(state).find_map(|group| misplaced_replica(state, &group)))
}

/// Returns a container whose lease has expired.
pub fn frozen(world: &World) -> Option<String> {
    world.nodes.values().find_map(|node| {
        let now_ms = node.clock.local(world.fabric.now_ms);
        let mut containers = node.kernel.containers.iter();
        let (id, _) = containers
            .find(|(_, one)| one.state == ContainerState::Running && !one.runs(now_ms))?;
        Some(format!("{id} is frozen"))
    })
}

fn unfinished_operation(state: &State) -> Option<String> {
    if let Some(running) =
        state.maintenance().filter(|open| open.phase == MaintenancePhase::Running)
    {
        return Some(format!("the maintenance is at {:?}: {}", running.step, running.message));
    }
    if let Some(workload) =
        state.workloads().values().find(|one| one.rollout.is_some_and(|rollout| !rollout.paused))
    {
        return Some(format!("the rollout of {} has neither ended nor failed", workload.name));
    }
    if let Some(migration) = state.migrations().values().find(|one| !one.phase.is_final()) {
        return Some(format!("{} is still migrating: {}", migration.task, migration.reason));
    }

    let mut conditions = state.nodes().values().flat_map(|node| of_node(state, node));
    let drain = conditions.find(|one| one.kind == DRAINED && !one.status && !one.failed)?;
    Some(format!("a drain has neither ended nor failed: {}", drain.message))
}

fn stuck_task(world: &World, state: &State, task: &Task) -> Option<String> {
    let id = &task.id;
    if task.suspended.is_some() {
        return None;
    }
    let workload = state.workload(&id.workload)?;
    let free_node = state.nodes().values().find(|node| fits(state, task, &workload.spec, node));

    if state.is_waiting(task) {
        let reason = waiting::reason(state, task);
        return match free_node {
            // A failed maintenance waits for the user.
            _ if reason.contains("maintenance") => None,
            Some(node) => {
                Some(format!("{id} would fit on {}, but is pending: {reason}", node.name))
            }
            None => reason.is_empty().then(|| format!("{id} is pending without a reason")),
        };
    }

    let node = state.node_of(task)?;
    let machine = &world.nodes[&number_of(&node.name)?];
    let container =
        machine.kernel.containers.get(&InstanceId { task: id.clone(), epoch: task.epoch });
    let runs = container.is_some_and(|one| one.state == ContainerState::Running);
    let is_overcommitted = !state.used(&node.name).fits(node.info.allocatable()) && !node.draining;
    // After several failed migrations in a row, the next attempt can be later than the run's end.
    let history = &task.migration_history;
    let backs_off = history.urgent_retry_ms().is_none() && history.backoff_ms(state.clock_ms()) > 0;
    let may_leave =
        task.revision == workload.revision && workload.spec.max_unavailable.is_none() && !backs_off;

    if runs != task.observed.is_ready() {
        Some(format!("{id} is wrongly shown as {:?}", task.observed.phase))
    } else if !runs && !machine.is_broken {
        Some(format!("{id} doesn't start: {}", task.observed.message))
    } else if is_overcommitted && may_leave && !state.is_daemon_task(task) {
        free_node
            .map(|other| format!("{id} overcommits {}, but would fit on {}", node.name, other.name))
    } else {
        None
    }
}

fn misplaced_replica(state: &State, group: &VolumeGroup<'_>) -> Option<String> {
    group.policy()?;
    let volume = group.first();
    let spec = &state.workload(&volume.id.task.workload)?.spec;
    if group.replica_node().and_then(|name| state.node(name)).is_some_and(|node| suits(spec, node))
    {
        return None;
    }

    let mut others =
        state.nodes().values().filter(|node| node.name != volume.node && !node.cordoned);
    let better = others.find(|node| suits(spec, node))?;
    Some(format!(
        "the replica of {} isn't where its task could start, as on {}",
        volume.id, better.name
    ))
}

fn fits(state: &State, task: &Task, spec: &WorkloadSpec, node: &Node) -> bool {
    let mut neighbors = state.tasks_on(&node.name).filter(|other| !state.is_vacant(other));
    let has_sibling = neighbors.any(|other| other.id.workload == task.id.workload);
    let is_avoided = has_sibling && !spec.template.affinity.away_from.is_empty();

    suits(spec, node)
        && !node.cordoned
        && !is_avoided
        && memory_bytes(spec) <= state.free(node).memory_bytes
}

fn suits(spec: &WorkloadSpec, node: &Node) -> bool {
    spec.template.node_selector.iter().all(|(key, value)| node.info.labels.get(key) == Some(value))
        && (spec.floating_ip.is_none() || !node.info.capabilities.addresses.is_empty())
        && memory_bytes(spec) <= node.info.capacity.memory_bytes
}

fn memory_bytes(spec: &WorkloadSpec) -> u64 {
    TaskRequirements::of_template(&spec.template).amounts.memory_bytes
}
