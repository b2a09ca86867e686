//! The cost model for node load. Placement, drains and the balancer all use it to compare nodes.
//!
//! Load costs nothing up to 80% of a node's capacity (the knee). Above that, the cost is the square
//! of the excess, averaged over three hours of history with recent samples weighted most. The unit
//! is cores of unmet demand: on a full node, one more core of demand costs one. As a result, an
//! idle but uneven cluster costs nothing, and tasks that peak at the same time cost more on one
//! node than apart.

mod metrics;

use std::collections::BTreeMap;

use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::resources::ResourceAmounts;
use dray_model::usage::{DemandSeries, SAMPLES, SATURATION_THRESHOLD, UNMET_DEMAND_FACTOR, millis};
pub use metrics::Metrics;

/// Fraction of a node's capacity above which its load counts as contention, and so has a cost for
/// placement and balancing. A lower knee keeps more headroom, and migrates more often. `make
/// replay` shows the effect of changing this or the weights below (docs/internals/balancer.md).
pub const COST_KNEE: f32 = 0.8;
/// Maximum fraction of the target node's memory that may be in use after a migration. A judgment:
/// the rest is for errors of the estimate.
const MEMORY_LIMIT: f32 = 0.95;
/// Weight of a memory shortage relative to a CPU shortage. Memory weighs more because it leads to
/// OOM kills.
const MEMORY_WEIGHT: f32 = 4.0;

/// Weight of each sample in a CPU demand history. The n-th most recent five-minute period weighs
/// 1/n; within the first period, the last minute weighs most.
const SAMPLE_WEIGHTS: DemandSeries = {
    let mut weights = [0.0; SAMPLES];
    (weights[0], weights[1], weights[2]) = (0.7, 0.15, 0.15);
    let mut at = 3;
    let mut sum = 1.0;
    while at < SAMPLES {
        weights[at] = 1.0 / (at - 1) as f32;
        sum += weights[at];
        at += 1;
    }

    while at > 0 {
        at -= 1;
        weights[at] /= sum;
    }

    weights
};

/// CPU and memory demand of one task, or the sum over several tasks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Demand {
    /// CPU demand in cores, newest sample first.
    pub cpu: DemandSeries,
    /// Unreclaimable memory, including the growth expected in the next 30 seconds.
    pub memory_bytes: f32,
}

impl Demand {
    /// Returns a constant demand, the estimate for a task without metrics.
    pub(crate) fn steady(amounts: ResourceAmounts) -> Demand {
        Demand {
            cpu: [amounts.cpu_millis as f32 / 1000.0; SAMPLES],
            memory_bytes: amounts.memory_bytes as f32,
        }
    }

    /// Returns the demand of the last 30 seconds.
    #[expect(clippy::cast_possible_truncation, reason = "only a fraction of a byte is cut off")]
    pub fn current(&self) -> ResourceAmounts {
        ResourceAmounts {
            cpu_millis: millis(self.cpu[0]),
            memory_bytes: self.memory_bytes as u64,
            ..ResourceAmounts::default()
        }
    }

    /// Returns the newest sample of the CPU demand, in cores.
    pub(crate) fn current_cores(&self) -> f32 {
        self.cpu[0]
    }

    /// Returns the weighted mean CPU demand, in cores.
    pub(crate) fn mean_cores(&self) -> f32 {
        self.cpu.iter().zip(&SAMPLE_WEIGHTS).map(|(cores, weight)| cores * weight).sum()
    }

    fn add(&mut self, other: &Demand, sign: f32) {
        for (sum, cores) in self.cpu.iter_mut().zip(&other.cpu) {
            *sum += sign * cores;
        }
        self.memory_bytes += sign * other.memory_bytes;
    }
}

/// The load on one node.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NodeLoad {
    /// The node's CPU capacity.
    pub cores: f32,
    /// The node's memory capacity.
    pub memory_bytes: f32,
    /// Total demand of everything that runs on the node or is migrating to it.
    pub demand: Demand,
    /// Whether the node's CPUs were fully used in the last sample. If so, its tasks' real demand is
    /// unknown.
    pub is_saturated: bool,
}

impl NodeLoad {
    /// Returns the node's load with a task's CPU and memory demand added.
    #[must_use]
    pub fn with(mut self, task: &Demand) -> NodeLoad {
        self.demand.add(task, 1.0);
        self
    }

    /// Returns the node's load with a task's CPU and memory demand removed.
    #[must_use]
    pub fn without(mut self, task: &Demand) -> NodeLoad {
        self.demand.add(task, -1.0);
        self
    }

    /// Returns the contention cost of the node's load, in cores of unmet demand.
    pub fn cost(&self) -> f32 {
        self.cost_above(COST_KNEE)
    }

    /// Returns the contention cost that a task from the node `source` would add to this node. If
    /// the task would saturate this node as much as `source`, the tasks here are assumed to have
    /// unmet demand too. Otherwise the task's current node would always look worse, and the task
    /// would migrate back and forth.
    pub(crate) fn added_cost(&self, task: &Demand, source: &NodeLoad) -> f32 {
        let mut joined = self.with(task);
        for (at, own) in self.demand.cpu.into_iter().enumerate() {
            let used_there = source.demand.cpu[at] / source.cores / UNMET_DEMAND_FACTOR;
            let used_here = (own + task.cpu[at] / UNMET_DEMAND_FACTOR) / self.cores;
            if used_there >= SATURATION_THRESHOLD
                && own < SATURATION_THRESHOLD * self.cores
                && used_here > used_there - 0.01
            {
                joined.demand.cpu[at] += (UNMET_DEMAND_FACTOR - 1.0) * own;
            }
        }

        joined.cost() - self.cost()
    }

    /// Returns the node's contention cost, counting the load above the fraction `knee` of its
    /// capacity. A value below [`COST_KNEE`] leaves a safety margin.
    pub(crate) fn cost_above(&self, knee: f32) -> f32 {
        let samples = self.demand.cpu.iter().zip(&SAMPLE_WEIGHTS);
        let cpu = samples.map(|(cores, weight)| weight * excess(cores / self.cores, knee));
        self.cores * (cpu.sum::<f32>() + MEMORY_WEIGHT * excess(self.memory_share(), knee))
    }

    /// Returns the contention cost that the node's CPU demand of the last 30 seconds would have if
    /// it were sustained.
    pub(crate) fn current_cpu_cost(&self) -> f32 {
        self.cores * excess(self.cpu_share(), COST_KNEE)
    }

    /// Returns the CPU demand of the last 30 seconds as a fraction of the node's capacity.
    pub fn cpu_share(&self) -> f32 {
        self.demand.cpu[0] / self.cores
    }

    /// Returns the memory demand as a fraction of the node's capacity.
    pub fn memory_share(&self) -> f32 {
        self.demand.memory_bytes / self.memory_bytes
    }

    /// Whether the node is at risk of OOM kills.
    pub(crate) fn is_short_of_memory(&self) -> bool {
        self.memory_share() > COST_KNEE + 0.05
    }

    /// Returns how much memory migrations may still add to the node.
    pub(crate) fn memory_headroom_bytes(&self) -> f32 {
        MEMORY_LIMIT * self.memory_bytes - self.demand.memory_bytes
    }

    /// Returns the average utilization of CPU or memory, whichever is higher, in thousandths.
    pub(crate) fn utilization_permille(&self) -> u64 {
        millis((self.demand.mean_cores() / self.cores).max(self.memory_share()))
    }
}

/// Returns the contention cost of one utilization sample `share` above the threshold `knee`, as a
/// fraction of the node's capacity.
fn excess(share: f32, knee: f32) -> f32 {
    (share - knee).max(0.0).powi(2) / (2.0 * (1.0 - COST_KNEE))
}

/// The measured load of one task.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TaskLoad {
    pub demand: Demand,
    /// Length of the task's usage history.
    pub span_ms: u64,
    /// The space in use on the task's volumes.
    pub volume_bytes: u64,
    /// The space in use in the task's writable layers.
    pub layer_bytes: u64,
}

/// The load of the whole cluster at one point in time, assuming that all in-progress migrations
/// succeed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterLoad {
    /// Load of each node that has reported recently.
    pub nodes: BTreeMap<NodeName, NodeLoad>,
    /// Load of each measured, running task on those nodes, sorted by task ID.
    pub tasks: Vec<(TaskId, TaskLoad)>,
    /// The newest migration that these node loads account for.
    pub last_migration: Option<MigrationId>,
}

impl ClusterLoad {
    /// Returns a task's load, or `None` if the task has no metrics.
    pub fn task(&self, id: &TaskId) -> Option<&TaskLoad> {
        self.tasks.binary_search_by_key(&id, |(id, _)| id).ok().map(|at| &self.tasks[at].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(cpu_millis: u64, memory_bytes: u64) -> u64 {
        let demand = Demand::steady(ResourceAmounts {
            cpu_millis,
            memory_bytes,
            ..ResourceAmounts::default()
        });
        millis(NodeLoad { cores: 10.0, memory_bytes: 100.0, demand, is_saturated: false }.cost())
    }

    #[test]
    fn cost_is_quadratic_above_knee() {
        assert_eq!([0, 8_000, 9_000, 10_000].map(|cpu| cost(cpu, 0)), [0, 0, 250, 1000]);
        assert_eq!([80, 90].map(|memory| cost(0, memory)), [0, 1000]);
    }
}
