//! The load balancer: which tasks to migrate, and why. [`balance`] is pure; the leader, `rebalance`, its dry run and `why` all call it.
//!
//! A plan is made in the order of urgency, each part on top of the ones before:
//!
//! ```text
//! capacity     a pending task fits once others have migrated, or else once lower priorities are stopped
//! rules        a task's node no longer meets its hard rules
//! relief       a migration lowers the cost of the load by more than its own price
//! rules        a preferred node, or a better spread, has become possible
//! consolidate  a node is taken into use, or emptied
//! ```
//!
//! No later part undoes an earlier one, and a task's price doubles with each recent migration. So a fixed load comes to rest.

mod autoscale;
mod capacity;
mod consolidate;
mod explain;
mod planner;
mod relief;
mod rounds;
mod rules;

pub use crate::command::Trigger;
pub use explain::{Explanation, explain_node, explain_task, recommended_requests};
pub use planner::expected_freeze_ms;
pub use rounds::Balancer;

use crate::command::{PlannedMigration, Preemption};
use crate::load::{Loads, NodeLoad};
use crate::outcome::Blocked;
use crate::state::State;
use dray_model::NodeName;
use dray_model::balancer::BalancerMode;
use planner::Planner;
use std::collections::BTreeMap;

/// The most migrations of one plan, and the most that the balancer keeps under way.
pub const MIGRATIONS_MAX: u32 = 100;

/// What the balancer would do now.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct BalancePlan {
    /// The most urgent first.
    pub migrations: Vec<PlannedMigration>,
    /// For pending tasks that no migration helps.
    pub preemptions: Vec<Preemption>,
    /// Some tasks that would be better off elsewhere, and why they stay. Only for a user.
    pub blocked: Vec<Blocked>,
    /// The loads that the plan changes, as they will be.
    pub loads: BTreeMap<NodeName, NodeLoad>,
}

/// Plans one round of balancing.
pub fn balance(state: &State, loads: &Loads, now_ms: u64, trigger: Trigger) -> BalancePlan {
    planned(state, loads, now_ms, trigger).finish()
}

fn planned<'a>(state: &'a State, loads: &'a Loads, now_ms: u64, trigger: Trigger) -> Planner<'a> {
    let mut planner = Planner::new(state, loads, now_ms, trigger);
    planner.run(capacity::make_capacity);
    planner.run(rules::restore_hard_rules);
    planner.run(relief::relieve);
    if !planner.is_quiet {
        planner.run(rules::improve_soft_rules);
    }
    if state.balancer().mode == BalancerMode::Consolidate {
        planner.run(consolidate::consolidate);
    }
    planner
}
