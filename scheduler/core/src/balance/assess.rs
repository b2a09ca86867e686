//! The numbers behind `clusterctl why`, for programs.

use dray_model::{Node, NodeName, Task, TaskId};

use super::RebalanceTrigger;
use super::planner::{Planner, expected_freeze_ms};
use super::relief::{Tradeoff, best_target, weigh};
use crate::load::{Demand, NodeLoad};

/// How the balancer assesses a node. Costs are in cores of unmet demand.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeAssessment {
    pub name: NodeName,
    pub load: NodeLoad,
    /// The weighted mean of the CPU demand, as a fraction of the node's capacity.
    pub average_cpu_share: f32,
    /// The cost of the cheapest migration. Contention that costs less is tolerated.
    pub min_price: f32,
}

/// How the balancer assesses a task.
#[derive(Debug, Clone, PartialEq)]
pub struct TaskAssessment {
    pub task: TaskId,
    pub decision: Decision,
    /// `None` without recent metrics.
    pub demand: Option<Demand>,
    pub expected_freeze_ms: u64,
    /// `None` if the task is migrating, if the balancer may not migrate it, or without metrics.
    pub tradeoff: Option<Tradeoff>,
}

/// What the balancer does with a task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    Stays,
    Planned { target: NodeName },
    Migrating { target: NodeName },
}

/// Returns `None` if the node has no recent metrics.
pub(super) fn assess_node(planner: &Planner<'_>, node: &Node) -> Option<NodeAssessment> {
    let load = *planner.snapshot.loads().nodes.get(&node.name)?;
    Some(NodeAssessment {
        name: node.name.clone(),
        load,
        average_cpu_share: load.demand.mean_cores() / load.cores,
        min_price: planner.min_price(load.cores),
    })
}

/// Returns what the balancer does with a task on `node`, and the costs and benefits of migrating
/// it. `planner` must have finished planning its round.
pub(super) fn assess_task<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    node: &Node,
) -> TaskAssessment {
    let loads = planner.snapshot.loads();
    let decision = decision(planner, task);
    let tradeoff = match &decision {
        // No migration is planned, so show what one to the best node would cost and gain.
        Decision::Stays => tradeoff(planner, task, node, None),
        Decision::Planned { target } => {
            // The planner's loads already include this migration, so weigh it with a new planner.
            let trigger = RebalanceTrigger::Automatic;
            let mut before = Planner::new(planner.state, loads, planner.now_ms, trigger);
            tradeoff(&mut before, task, node, Some(target))
        }
        Decision::Migrating { .. } => None,
    };

    TaskAssessment {
        task: task.id.clone(),
        decision,
        demand: loads.task(&task.id).map(|measured| measured.demand),
        expected_freeze_ms: expected_freeze_ms(task),
        tradeoff,
    }
}

fn decision(planner: &Planner<'_>, task: &Task) -> Decision {
    if let Some(migration) = task.migration.and_then(|id| planner.state.migration(id)) {
        return Decision::Migrating { target: migration.target.clone() };
    }

    match planner.plan.migrations.iter().find(|planned| planned.task == task.id) {
        Some(planned) => Decision::Planned { target: planned.target.clone() },
        None => Decision::Stays,
    }
}

/// Weighs a migration to `target`, or else to the best node.
fn tradeoff<'a>(
    planner: &mut Planner<'a>,
    task: &'a Task,
    source: &Node,
    target: Option<&NodeName>,
) -> Option<Tradeoff> {
    let constraints = planner.check_migratable(task).ok()?;
    let load = *planner.snapshot.load(&source.name)?;
    let target = match target {
        Some(target) => Some(target),
        None => best_target(planner, &constraints, &load).ok().map(|(node, _)| &node.name),
    };

    Some(weigh(planner, task, &constraints, &load, target))
}
