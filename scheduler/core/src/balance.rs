//! The load balancer: decides which tasks to migrate, and why. [`balance`] is pure; the leader,
//! `clusterctl rebalance` (including dry runs) and `clusterctl why` all call it.
//!
//! A plan is built in passes, most urgent first. Each pass sees the results of the earlier ones:
//!
//! ```text
//! capacity     fit a pending task by migrating others, or else by preempting lower priorities
//! rules        migrate a task whose node violates its hard placement rules
//! relief       migrate a task if that lowers the contention cost by more than the
//!              migration's price
//! rules        migrate a task to a preferred node, or to improve spread
//! consolidate  bring an empty node into use, or empty a node
//! ```
//!
//! No pass undoes an earlier one, and a task's migration price doubles with each recent migration,
//! so the balancer converges under constant load.

mod assess;
mod autoscale;
mod capacity;
mod consolidate;
mod explain;
mod planner;
mod relief;
mod rounds;
mod rules;

use std::collections::BTreeMap;

pub use assess::{Decision, NodeAssessment, TaskAssessment};
use dray_model::NodeName;
use dray_model::balancer::BalancerMode;
pub use explain::{Explanation, explain_node, explain_task, recommended_requests};
use planner::Planner;
pub use planner::expected_freeze_ms;
pub use relief::Tradeoff;
pub use rounds::Balancer;

pub use crate::command::RebalanceTrigger;
use crate::command::{PlannedMigration, Preemption};
use crate::load::{ClusterLoad, NodeLoad};
use crate::outcome::BlockedTask;
use crate::state::State;

/// Maximum number of migrations in one plan, and of concurrent migrations started by the balancer.
/// More would relieve a large cluster sooner, but on older measurements.
pub const MIGRATIONS_MAX: u32 = 100;

/// The migrations and preemptions that the load balancer proposes in one planning round.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BalancePlan {
    /// Planned migrations, most urgent first.
    pub migrations: Vec<PlannedMigration>,
    /// Preemptions for pending tasks for which no migration can free enough capacity.
    pub preemptions: Vec<Preemption>,
    /// A sample of tasks that would benefit from a migration but can't be migrated. Only filled for
    /// user-triggered plans.
    pub blocked: Vec<BlockedTask>,
    /// Projected load of each node that the balancing plan affects.
    pub loads: BTreeMap<NodeName, NodeLoad>,
}

/// Plans one round of load balancing: which tasks to migrate or preempt.
pub fn balance(
    state: &State,
    loads: &ClusterLoad,
    now_ms: u64,
    trigger: RebalanceTrigger,
) -> BalancePlan {
    run_balancer_passes(state, loads, now_ms, trigger).finish()
}

fn run_balancer_passes<'a>(
    state: &'a State,
    loads: &'a ClusterLoad,
    now_ms: u64,
    trigger: RebalanceTrigger,
) -> Planner<'a> {
    let mut planner = Planner::new(state, loads, now_ms, trigger);
    planner.run(capacity::free_capacity);
    planner.run(rules::restore_hard_rules);
    planner.run(relief::relieve);
    if !planner.in_quiet_hours {
        planner.run(rules::improve_soft_rules);
    }
    if state.balancer().mode == BalancerMode::Consolidate {
        planner.run(consolidate::consolidate);
    }
    planner
}
