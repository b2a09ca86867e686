//! Drains nodes: live-migrates running tasks one at a time, and restarts tasks that aren't running on other
//! nodes. Also removes deleted nodes.
//!
//! The largest task migrates first, while there is still capacity for it. A task whose migration fails is
//! retried a few times and then left on the node.

use super::{Plan, PlannerConfig};
use crate::command::Op;
use crate::disruption_budget::DisruptionBudgets;
use crate::migration_group::{drain_retries_exhausted, failed_since};
use crate::place::{
    ClusterSnapshot, DrainPlan, MigrationRequest, check_migration, has_no_state_to_migrate, plan_drain,
    to_drain,
};
use crate::state::{DRAIN_REASON_PREFIX, State};
use dray_model::ids::NodeName;
use dray_model::{DesiredState, Liveness, Migration, MigrationPhase, Node, Task};
use std::collections::BTreeSet;

pub(super) fn plan_drains<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    now_ms: u64,
    config: &PlannerConfig,
    plan: &mut Plan,
) {
    let state = snapshot.state();
    let draining = || state.nodes().values().filter(|node| node.draining);
    let mut in_progress: usize = draining().map(|node| outgoing_migrations(state, &node.name)).sum();
    for node in draining() {
        plan_restarts_elsewhere(state, node, plan);
        plan_completion(snapshot, node, plan);
        let mut here = outgoing_migrations(state, &node.name);
        for task in to_drain(state, &node.name) {
            if here >= config.migrations_per_drain || in_progress >= config.drain_migrations_max {
                break;
            }
            let is_backing_off =
                failed_since(state, &task.id, now_ms.saturating_sub(config.retry_ms)).is_some();
            if !is_backing_off
                && drain_retries_exhausted(state, task).is_none()
                && plan_migration(snapshot, budgets, node, task, plan)
            {
                here += 1;
                in_progress += 1;
            }
        }
    }
}

/// Records in the Raft log, once, that a drain has finished, along with the tasks that can't leave the node.
fn plan_completion(snapshot: &ClusterSnapshot<'_>, node: &Node, plan: &mut Plan) {
    let state = snapshot.state();
    let arrives = state.migrations().values().any(|m| m.target == node.name && m.is_undecided());
    if node.liveness == Liveness::Lost || arrives || outgoing_migrations(state, &node.name) > 0 {
        return;
    }
    let DrainPlan { leaving, blocked } = plan_drain(snapshot.clone(), &node.name);
    if leaving.is_empty() && node.left_by_drain != Some(blocked.iter().map(|one| one.task.clone()).collect())
    {
        plan.push(Op::RecordDrainResult { node: node.name.clone(), blocked }, "no more tasks can migrate");
    }
}

/// Removes the records of deleted nodes.
pub(super) fn plan_removals(state: &State, plan: &mut Plan) {
    for node in state.nodes().values().filter(|node| state.is_removable(node)) {
        plan.push(Op::RemoveNode { node: node.name.clone() }, "the node was deleted and is lost");
    }
}

/// Plans a task's migration to the best node with free capacity. Returns `false` if the task can't migrate
/// now.
fn plan_migration<'a>(
    snapshot: &mut ClusterSnapshot<'a>,
    budgets: &mut DisruptionBudgets<'a>,
    node: &Node,
    task: &'a Task,
    plan: &mut Plan,
) -> bool {
    let Ok(feasible) = check_migration(snapshot, MigrationRequest::new(&task.id)) else { return false };
    if !budgets.take(task) {
        return false;
    }
    snapshot.migrate(task, &feasible.target);
    let reason = format!("{DRAIN_REASON_PREFIX}{}", node.name);
    let op = Op::CreateMigration {
        tasks: BTreeSet::from([task.id.clone()]),
        target: Some(feasible.target),
        overrides: Box::default(),
        reason: reason.clone(),
        chosen: None,
    };
    plan.push_for(&task.id, op, reason);
    true
}

/// Counts the in-progress migrations off a node.
fn outgoing_migrations(state: &State, node: &NodeName) -> usize {
    let busy = |m: &&Migration| m.source == *node && m.phase < MigrationPhase::Resumed;
    state.migrations().values().filter(busy).count()
}

/// Stops tasks that have failed or are in restart backoff. They have no state to migrate, and are placed on
/// another node once stopped.
fn plan_restarts_elsewhere(state: &State, node: &Node, plan: &mut Plan) {
    let idle = |task: &&Task| {
        task.desired == DesiredState::Run && task.migration.is_none() && has_no_state_to_migrate(state, task)
    };
    for task in state.tasks_on(&node.name).filter(idle) {
        let reason = format!("drain of {}; the task isn't running", node.name);
        plan.push_for(&task.id, Op::StopTask { task: task.id.clone() }, reason);
    }
}
