//! Resource usage that nodes report to the leader. It is kept only in memory; a new leader recovers
//! it from the agents.
//!
//! Nodes aren't trusted: a report counts only for the node's own tasks, and is clamped to the
//! node's capacity.

use std::collections::BTreeMap;

use dray_model::ids::{NodeName, TaskId};
use dray_model::resources::ResourceAmounts;
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage, UsageHistories, UsageHistory};
use dray_model::{Node, Task, TaskPhase};

use super::{ClusterLoad, Demand, NodeLoad, TaskLoad};
use crate::state::State;

/// Age at which a node's last resource usage report is stale, which excludes the node from
/// balancing. Three intervals, so that one late or lost report doesn't.
const REPORT_STALE_MS: u64 = 3 * REPORT_INTERVAL_MS;
/// Minimum interval between a node's resource usage reports. More frequent reports are dropped.
/// Half of an agent's `FAST_INTERVAL_MS`, so that an honest node's reports pass.
const REPORT_GAP_MS: u64 = 1_000;
/// How far ahead a task's memory growth is extrapolated: about the time that a balancing decision
/// and a migration take.
const LOOKAHEAD_S: f32 = 30.0;
/// Cap on extrapolated memory growth, as a fraction of the node's memory. With more, one burst of
/// allocations could make any node look full.
const GROWTH_MAX: f32 = 0.25;

/// The leader's in-memory store of resource usage for all nodes and tasks.
#[derive(Debug, Clone, Default)]
pub struct Metrics {
    nodes: BTreeMap<NodeName, LastReport>,
    /// Each task's usage history, with the node that last reported it. Boxed, because the tree's
    /// nodes are half empty.
    tasks: BTreeMap<TaskId, (NodeName, Box<UsageHistory>)>,
}

#[derive(Debug, Clone)]
struct LastReport {
    at_ms: u64,
    is_saturated: bool,
    total: TaskUsage,
    /// The usage of the node's processes that belong to no task.
    non_task_history: UsageHistory,
}

impl Metrics {
    /// Records a node's resource usage report, along with the usage histories that its agent has
    /// kept. Returns the histories of tasks that have migrated to the node, for its agent to keep
    /// from now on. A report that follows the node's previous one too closely is dropped.
    pub fn record(
        &mut self,
        state: &State,
        node: &Node,
        (mut usage, mut remembered): (NodeUsage, UsageHistories),
        now_ms: u64,
    ) -> UsageHistories {
        let name = &node.name;
        let capacity = node.info.capacity;
        let mut migrated_here = UsageHistories::default();
        let is_too_soon =
            self.nodes.get(name).is_some_and(|last| now_ms < last.at_ms + REPORT_GAP_MS);
        if is_too_soon {
            return migrated_here;
        }

        // Nodes aren't trusted, so keep only this node's own tasks, within its capacity.
        usage.tasks.retain(|task, _| state.usage(name).tasks.contains(task));
        usage.clamp(capacity);
        let is_saturated = usage.is_saturated(capacity);
        let total = usage.total();

        for (task, used) in usage.tasks {
            // A task that is new to this leader starts with the history that its agent remembers.
            let (last_reporter, history) = self.tasks.entry(task.clone()).or_insert_with(|| {
                let history = initial_history(remembered.tasks.remove(&task), capacity, now_ms);
                (name.clone(), Box::new(history))
            });
            history.record(used, is_saturated, now_ms);

            // Another node has reported the task before, so it has migrated here.
            if last_reporter != name {
                *last_reporter = name.clone();
                history.clamp(capacity);
                migrated_here.tasks.insert(task, UsageHistory::clone(history));
            }
        }

        // Reports call the usage of the processes that belong to no task `other`.
        let mut non_task_history = match self.nodes.remove(name) {
            Some(last) => last.non_task_history,
            None => initial_history(remembered.other, capacity, now_ms),
        };
        let assume_unmet_demand = false;
        non_task_history.record(usage.other, assume_unmet_demand, now_ms);
        self.nodes.insert(
            name.clone(),
            LastReport { at_ms: now_ms, is_saturated, total, non_task_history },
        );

        migrated_here
    }

    /// Drops the metrics of tasks and nodes that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.nodes.retain(|name, _| state.node(name).is_some());
        self.tasks.retain(|id, _| state.task(id).is_some());
    }

    /// Returns the usage histories of a node's running tasks and of its non-task processes. `None`
    /// if the node's last report is stale.
    pub fn of_node(&self, state: &State, node: &NodeName, now_ms: u64) -> Option<UsageHistories> {
        let other = Some(self.recent(node, now_ms)?.non_task_history.clone());
        let tasks = self
            .tasks_on(state, node, now_ms)
            .map(|(task, history)| (task.clone(), history.clone()));
        Some(UsageHistories { tasks: tasks.collect(), other })
    }

    /// Returns the usage histories of a node's running tasks. Empty if the node's last report is
    /// stale.
    pub fn tasks_on<'a>(
        &'a self,
        state: &'a State,
        node: &'a NodeName,
        now_ms: u64,
    ) -> impl Iterator<Item = (&'a TaskId, &'a UsageHistory)> {
        let tasks = self.recent(node, now_ms).into_iter().flat_map(|_| state.tasks_on(node));
        tasks
            .filter(|task| is_running(task))
            .filter_map(|task| Some((&task.id, self.tasks.get(&task.id)?.1.as_ref())))
    }

    /// Returns a node's total CPU and memory usage. `None` if the node's last usage report is
    /// stale.
    pub fn total(&self, node: &NodeName, now_ms: u64) -> Option<TaskUsage> {
        self.recent(node, now_ms).map(|last| last.total)
    }

    /// Computes the current load of all nodes and tasks.
    pub fn loads(&self, state: &State, now_ms: u64) -> ClusterLoad {
        // Start with each node's load without tasks. Each task's demand is then added to its node,
        // or to its target if it is migrating.
        let mut nodes: BTreeMap<_, _> = state
            .nodes()
            .values()
            .filter_map(|node| {
                self.base_load(state, node, now_ms).map(|load| (node.name.clone(), load))
            })
            .collect();

        #[expect(
            clippy::disallowed_types,
            reason = "iteration order isn't used, and the map is queried once per task"
        )]
        let mut nodes_by_name: std::collections::HashMap<_, _> = nodes.iter_mut().collect();

        // Both maps are sorted by task ID, so they can be merged without lookups.
        let mut histories = self.tasks.iter().map(|(id, (_, history))| (id, history)).peekable();
        let mut tasks = Vec::with_capacity(self.tasks.len());

        for task in state.tasks().values().filter(|task| is_running(task)) {
            // Skip the histories of tasks that don't run.
            while histories.next_if(|(id, _)| **id < task.id).is_some() {}
            let Some((_, history)) = histories.next_if(|(id, _)| **id == task.id) else { continue };
            let Some(name) = future_node(state, task) else { continue };
            let Some(node) = nodes_by_name.get_mut(name) else { continue };

            let load = task_load(state, task, history, node.memory_bytes, now_ms);
            node.demand.add(&load.demand, 1.0);
            tasks.push((task.id.clone(), load));
        }

        ClusterLoad { nodes, tasks, last_migration: state.migrations().keys().next_back().copied() }
    }

    /// Returns a node's load without its tasks, or `None` if the node hasn't reported recently.
    fn base_load(&self, state: &State, node: &Node, now_ms: u64) -> Option<NodeLoad> {
        let last = self.recent(&node.name, now_ms)?;
        if node.silent || !state.is_ready(&node.name) {
            return None;
        }

        let cores = node.info.capacity.cpu_millis.max(1) as f32 / 1000.0;
        let memory_bytes = node.info.capacity.memory_bytes.max(1) as f32;
        let demand = demand(&last.non_task_history, memory_bytes, now_ms);
        Some(NodeLoad { cores, memory_bytes, demand, is_saturated: last.is_saturated })
    }

    fn recent(&self, node: &NodeName, now_ms: u64) -> Option<&LastReport> {
        self.nodes.get(node).filter(|last| now_ms <= last.at_ms + REPORT_STALE_MS)
    }
}

/// Returns the history that an agent remembers, within the node's capacity, or an empty one.
fn initial_history(
    remembered: Option<UsageHistory>,
    capacity: ResourceAmounts,
    now_ms: u64,
) -> UsageHistory {
    let mut history = remembered.unwrap_or_else(|| UsageHistory::before(now_ms));
    history.clamp(capacity);
    history
}

/// Returns the node that a task is migrating to, or else the one that it runs on.
fn future_node<'a>(state: &'a State, task: &'a Task) -> Option<&'a NodeName> {
    match task.migration.and_then(|id| state.migration(id)) {
        Some(migration) if migration.is_undecided() => Some(&migration.target),
        _ => task.node.as_ref(),
    }
}

fn task_load(
    state: &State,
    task: &Task,
    history: &UsageHistory,
    node_bytes: f32,
    now_ms: u64,
) -> TaskLoad {
    let mut demand = demand(history, node_bytes, now_ms);

    // Most tasks barely grow, so skip the costly limit lookup for them.
    let is_growing =
        demand.memory_bytes > history.last.unreclaimable_bytes as f32 + 0.01 * node_bytes;
    if is_growing {
        let limit = memory_limit(state, task).unwrap_or(f32::MAX);
        demand.memory_bytes = demand.memory_bytes.min(limit);
    }

    TaskLoad {
        demand,
        span_ms: history.span_ms,
        volume_bytes: history.last.volume_bytes,
        layer_bytes: history.last.layer_bytes,
    }
}

fn is_running(task: &Task) -> bool {
    task.observed.phase == TaskPhase::Running
}

/// Returns the sum of the memory limits of a task's containers, in bytes. `None` if any container
/// is unlimited.
fn memory_limit(state: &State, task: &Task) -> Option<f32> {
    let containers = &state.template_of(task)?.containers;
    containers.iter().map(|container| Some(container.resources.limits.memory?.0 as f32)).sum()
}

fn demand(history: &UsageHistory, node_bytes: f32, now_ms: u64) -> Demand {
    let growth = (history.growth_bytes_per_s as f32 * LOOKAHEAD_S).min(GROWTH_MAX * node_bytes);
    Demand {
        cpu: history.series(now_ms),
        memory_bytes: history.last.unreclaimable_bytes as f32 + growth,
    }
}
