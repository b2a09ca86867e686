//! The cost model: what the load on a node costs. Placement, drains and the balancer all compare nodes by it.
//!
//! A node costs nothing up to 80 % of its capacity. Above that it costs the square of the excess, averaged over three hours of
//! history in which recent samples weigh most. The unit is cores that wait: on a full node, one more core of demand costs one.
//! So an idle, uneven cluster costs nothing, and tasks that peak together cost more together than apart.

mod metrics;

pub use metrics::Metrics;

use dray_model::ids::{MigrationId, NodeName, TaskId};
use dray_model::resources::Amounts;
use dray_model::usage::{SAMPLES, SATURATED, Series, UNMET_DEMAND, millis};
use std::collections::BTreeMap;

/// The share of a node's capacity from which on load costs something.
pub const KNEE: f32 = 0.8;
/// No task migrates to a node whose memory would then be fuller than this.
const MEMORY_LIMIT: f32 = 0.95;
/// How much worse a shortage of memory is than one of CPU: the kernel kills for it.
const MEMORY_WEIGHT: f32 = 4.0;

/// The weight of each sample. The n-th five minutes before now weigh 1/n; the last minute has most of the first share.
const WEIGHTS: Series = {
    let mut weights = [0.0; SAMPLES];
    (weights[0], weights[1], weights[2]) = (0.7, 0.15, 0.15);
    let (mut at, mut sum) = (3, 1.0);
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

/// What a task wants, or several tasks together.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Demand {
    /// Cores, over time.
    pub cpu: Series,
    /// Memory that can't be reclaimed, with the growth that is expected in the next half minute.
    pub memory_bytes: f32,
}

impl Demand {
    /// The guess for a task that has not been measured.
    pub(crate) fn steady(amounts: Amounts) -> Demand {
        Demand {
            cpu: [amounts.cpu_millis as f32 / 1000.0; SAMPLES],
            memory_bytes: amounts.memory_bytes as f32,
        }
    }

    /// The weighted mean, in cores.
    pub(crate) fn mean_cores(&self) -> f32 {
        self.cpu.iter().zip(&WEIGHTS).map(|(cores, weight)| cores * weight).sum()
    }

    fn add(&mut self, other: &Demand, sign: f32) {
        self.cpu.iter_mut().zip(&other.cpu).for_each(|(sum, cores)| *sum += sign * cores);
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
    /// What runs there, or is on its way there.
    pub demand: Demand,
    /// Whether its CPUs were fully used in the last sample. Then nobody knows how much its tasks want.
    pub is_saturated: bool,
}

impl NodeLoad {
    /// The load with one more task.
    #[must_use]
    pub fn with(mut self, task: &Demand) -> NodeLoad {
        self.demand.add(task, 1.0);
        self
    }

    /// The load without one of its tasks.
    #[must_use]
    pub fn without(mut self, task: &Demand) -> NodeLoad {
        self.demand.add(task, -1.0);
        self
    }

    /// What the load costs, in cores that wait.
    pub fn cost(&self) -> f32 {
        self.cost_above(KNEE)
    }

    /// What a task from `source` would add to the cost. Where it would saturate this node just as much, the tasks here would show
    /// unmet demand too. Otherwise the node that has the task always looks worse, and the task goes back and forth.
    pub(crate) fn added_cost(&self, task: &Demand, source: &NodeLoad) -> f32 {
        let mut joined = self.with(task);
        for (at, own) in self.demand.cpu.into_iter().enumerate() {
            let used_there = source.demand.cpu[at] / source.cores / UNMET_DEMAND;
            let used_here = (own + task.cpu[at] / UNMET_DEMAND) / self.cores;
            if used_there >= SATURATED && own < SATURATED * self.cores && used_here > used_there - 0.01 {
                joined.demand.cpu[at] += (UNMET_DEMAND - 1.0) * own;
            }
        }
        joined.cost() - self.cost()
    }

    /// The cost with a lower knee, which leaves a margin.
    pub(crate) fn cost_above(&self, knee: f32) -> f32 {
        let cpu = self
            .demand
            .cpu
            .iter()
            .zip(&WEIGHTS)
            .map(|(cores, weight)| weight * excess(cores / self.cores, knee));
        self.cores * (cpu.sum::<f32>() + MEMORY_WEIGHT * excess(self.memory_share(), knee))
    }

    /// The cost of the CPU demand of the last half minute, if that went on for ever.
    pub(crate) fn present_cpu_cost(&self) -> f32 {
        self.cores * excess(self.cpu_share(), KNEE)
    }

    /// The CPU demand of the last half minute, as a share of the capacity.
    pub fn cpu_share(&self) -> f32 {
        self.demand.cpu[0] / self.cores
    }

    /// The memory demand as a share of the capacity.
    pub fn memory_share(&self) -> f32 {
        self.demand.memory_bytes / self.memory_bytes
    }

    /// Whether the kernel may soon have to kill.
    pub(crate) fn is_short_of_memory(&self) -> bool {
        self.memory_share() > KNEE + 0.05
    }

    /// How much more memory a migration may bring.
    pub(crate) fn memory_headroom_bytes(&self) -> f32 {
        MEMORY_LIMIT * self.memory_bytes - self.demand.memory_bytes
    }

    /// How much of its scarcer resource is usually in use, in thousandths.
    pub(crate) fn permille(&self) -> u64 {
        millis((self.demand.mean_cores() / self.cores).max(self.memory_share()))
    }
}

/// The cost of one sample, as a share of the node.
fn excess(share: f32, knee: f32) -> f32 {
    (share - knee).max(0.0).powi(2) / (2.0 * (1.0 - KNEE))
}

/// One measured task.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct TaskLoad {
    /// What it wants.
    pub demand: Demand,
    /// For how long it has been measured.
    pub span_ms: u64,
}

/// The load of the whole cluster at one moment, as if all migrations under way had succeeded.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Loads {
    /// The nodes whose last report is recent.
    pub nodes: BTreeMap<NodeName, NodeLoad>,
    /// The running tasks of these nodes that have been measured, in the order of their ids.
    pub tasks: Vec<(TaskId, TaskLoad)>,
    /// The last migration that is accounted for.
    pub last_migration: Option<MigrationId>,
}

impl Loads {
    /// A task's load, if it has been measured.
    pub fn task(&self, id: &TaskId) -> Option<&TaskLoad> {
        self.tasks.binary_search_by_key(&id, |(id, _)| id).ok().map(|at| &self.tasks[at].1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(cpu_millis: u64, memory_bytes: u64) -> u64 {
        let demand = Demand::steady(Amounts { cpu_millis, memory_bytes, ..Amounts::default() });
        millis(NodeLoad { cores: 10.0, memory_bytes: 100.0, demand, is_saturated: false }.cost())
    }

    #[test]
    fn load_costs_nothing_up_to_the_knee_and_then_its_square() {
        assert_eq!([0, 8_000, 9_000, 10_000].map(|cpu| cost(cpu, 0)), [0, 0, 250, 1000]);
        assert_eq!([80, 90].map(|memory| cost(0, memory)), [0, 1000]);
    }
}
