//! Resource usage that nodes report to the leader. It is kept only in memory; a new leader recovers
//! it from the agents.
//!
//! Nodes aren't trusted: a report counts only for the node's own tasks, and is clamped to the
//! node's capacity.

use std::collections::BTreeMap;

use dray_model::ids::{NodeName, TaskId};
use dray_model::usage::{NodeUsage, REPORT_INTERVAL_MS, TaskUsage, UsageHistories, UsageHistory};
use dray_model::{Node, Task, TaskPhase};

use super::{ClusterLoad, Demand, NodeLoad, TaskLoad};
use crate::state::State;

/// Age at which a node's last resource usage report is stale, which excludes the node from
/// balancing.
const REPORT_STALE_MS: u64 = 3 * REPORT_INTERVAL_MS;
/// Minimum interval between a node's resource usage reports. More frequent reports are dropped.
const REPORT_GAP_MS: u64 = 1_000;
/// How far ahead a task's memory growth is extrapolated: about the time that a balancing decision
/// and a migration take.
const LOOKAHEAD_S: f32 = 30.0;
/// Cap on extrapolated memory growth, as a fraction of the node's memory.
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
    other: UsageHistory,
}

impl Metrics {
    /// Records a node's resource usage report, along with the usage histories that its agent has
    /// kept. Returns the histories of tasks that have migrated to the node, for its agent to keep
    /// from now on.
    pub fn record(
        &mut self,
        state: &State,
        node: &Node,
        (mut usage, mut remembered): (NodeUsage, UsageHistories),
        now_ms: u64,
    ) -> UsageHistories {
        let name = &node.name;
        let capacity = node.info.capacity;
        let mut arrived = UsageHistories::default();
        if self.nodes.get(name).is_some_and(|last| now_ms < last.at_ms + REPORT_GAP_MS) {
            return arrived;
        }

        usage.tasks.retain(|task, _| state.usage(name).tasks.contains(task));
        usage.clamp(capacity);
        let is_saturated = usage.is_saturated(capacity);
        let total = usage.total();

        let recall = |history: Option<UsageHistory>| {
            let mut history = history.unwrap_or_else(|| UsageHistory::before(now_ms));
            history.clamp(capacity);
            history
        };

        for (task, used) in usage.tasks {
            let new = || (name.clone(), recall(remembered.tasks.remove(&task)).into());
            let (reporter, history) = self.tasks.entry(task.clone()).or_insert_with(new);
            history.record(used, is_saturated, now_ms);

            if reporter != name {
                *reporter = name.clone();
                history.clamp(capacity);
                arrived.tasks.insert(task, UsageHistory::clone(history));
            }
        }

        let mut other =
            self.nodes.remove(name).map_or_else(|| recall(remembered.other), |last| last.other);
        other.record(usage.other, false, now_ms);
        self.nodes.insert(name.clone(), LastReport { at_ms: now_ms, is_saturated, total, other });

        arrived
    }

    /// Drops the metrics of tasks and nodes that no longer exist.
    pub fn prune(&mut self, state: &State) {
        self.nodes.retain(|name, _| state.node(name).is_some());
        self.tasks.retain(|id, _| state.task(id).is_some());
    }

    /// Returns the usage histories of a node's running tasks and of its non-task processes. `None`
    /// if the node's last report is stale.
    pub fn of_node(&self, state: &State, node: &NodeName, now_ms: u64) -> Option<UsageHistories> {
        let other = Some(self.recent(node, now_ms)?.other.clone());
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
        let node_load = |node: &Node| {
            let last = self
                .recent(&node.name, now_ms)
                .filter(|_| !node.silent && state.is_ready(&node.name))?;
            let cores = node.info.capacity.cpu_millis.max(1) as f32 / 1000.0;
            let memory_bytes = node.info.capacity.memory_bytes.max(1) as f32;
            let demand = demand(&last.other, memory_bytes, now_ms);
            let load = NodeLoad { cores, memory_bytes, demand, is_saturated: last.is_saturated };
            Some((node.name.clone(), load))
        };
        let mut nodes: BTreeMap<_, _> = state.nodes().values().filter_map(node_load).collect();

        #[expect(
            clippy::disallowed_types,
            reason = "iteration order isn't used, and the map is queried once per task"
        )]
        let mut by_name: std::collections::HashMap<_, _> = nodes.iter_mut().collect();

        // Both maps are sorted by task ID, so they can be merged without lookups.
        let mut histories = self.tasks.iter().peekable();
        let task_load = |task: &Task| {
            while histories.next_if(|(id, _)| **id < task.id).is_some() {}
            let (_, (_, history)) = histories.next_if(|(id, _)| **id == task.id)?;
            let migration =
                task.migration.and_then(|id| state.migration(id)).filter(|m| m.is_undecided());
            let node = by_name.get_mut(migration.map(|m| &m.target).or(task.node.as_ref())?)?;
            let mut demand = demand(history, node.memory_bytes, now_ms);

            // Most tasks barely grow, so skip the costly limit lookup for them.
            if demand.memory_bytes
                > history.last.unreclaimable_bytes as f32 + 0.01 * node.memory_bytes
            {
                demand.memory_bytes =
                    demand.memory_bytes.min(memory_limit(state, task).unwrap_or(f32::MAX));
            }

            node.demand.add(&demand, 1.0);
            Some((
                task.id.clone(),
                TaskLoad {
                    demand,
                    span_ms: history.span_ms,
                    volume_bytes: history.last.volume_bytes,
                },
            ))
        };

        let mut tasks = Vec::with_capacity(self.tasks.len());
        tasks.extend(
            state
                .tasks()
                .values()
                .map(AsRef::as_ref)
                .filter(|task| is_running(task))
                .filter_map(task_load),
        );

        ClusterLoad { nodes, tasks, last_migration: state.migrations().keys().next_back().copied() }
    }

    fn recent(&self, node: &NodeName, now_ms: u64) -> Option<&LastReport> {
        self.nodes.get(node).filter(|last| now_ms <= last.at_ms + REPORT_STALE_MS)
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
