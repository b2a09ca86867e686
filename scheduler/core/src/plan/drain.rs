//! Drains nodes: live-migrates running tasks one at a time, and restarts tasks that aren't running on other
//! nodes. Also removes deleted nodes.
//!
//! The largest task migrates first, while there is still capacity for it. A task whose migration fails is
//! retried a few times and then left on the node.

use super::{Config, Plan};
use crate::command::Op;
use crate::moves::{DRAIN, failed_since, given_up};
use crate::place::{DrainPlan, Room, Wish, check_move_within, has_nothing_to_carry, plan_drain, to_drain};
use crate::spares::Spares;
use crate::state::State;
use dray_model::ids::NodeName;
use dray_model::spec::MigrationOverrides;
use dray_model::{Desired, Liveness, Migration, MigrationPhase, Node, Task};
use std::collections::BTreeSet;

pub(super) fn plan_moves<'a>(
    room: &mut Room<'a>,
    spares: &mut Spares<'a>,
    now_ms: u64,
    config: &Config,
    plan: &mut Plan,
) {
    let state = room.state();
    let draining = || state.nodes().values().filter(|node| node.draining);
    let mut under_way: usize = draining().map(|node| moving(state, &node.name)).sum();
    for node in draining() {
        plan_cold_moves(state, node, plan);
        plan_end(room, node, plan);
        let mut here = moving(state, &node.name);
        for task in to_drain(state, &node.name) {
            if here >= config.moves_per_drain || under_way >= config.moves_max {
                break;
            }
            let rests = failed_since(state, &task.id, now_ms.saturating_sub(config.retry_ms)).is_some();
            if !rests && given_up(state, task).is_none() && plan_move(room, spares, node, task, plan) {
                here += 1;
                under_way += 1;
            }
        }
    }
}

/// Records in the Raft log, once, that a drain has finished, along with the tasks that can't leave the node.
fn plan_end(room: &Room<'_>, node: &Node, plan: &mut Plan) {
    let state = room.state();
    let arrives = state.migrations().values().any(|m| m.target == node.name && m.is_undecided());
    if node.liveness == Liveness::Lost || arrives || moving(state, &node.name) > 0 {
        return;
    }
    let DrainPlan { moving, blocked } = plan_drain(room.clone(), &node.name);
    if moving.is_empty() && node.left_by_drain != Some(blocked.iter().map(|one| one.task.clone()).collect()) {
        plan.push(Op::SettleDrain { node: node.name.clone(), blocked }, "no more tasks can migrate");
    }
}

/// Removes the records of deleted nodes.
pub(super) fn plan_removals(state: &State, plan: &mut Plan) {
    for node in state.nodes().values().filter(|node| state.has_left(node)) {
        plan.push(Op::RemoveNode { node: node.name.clone() }, "the node was deleted and is lost");
    }
}

/// Plans a task's migration to the best node with free capacity. Returns `false` if the task can't migrate
/// now.
fn plan_move<'a>(
    room: &mut Room<'a>,
    spares: &mut Spares<'a>,
    node: &Node,
    task: &'a Task,
    plan: &mut Plan,
) -> bool {
    let overrides = MigrationOverrides::default();
    let wish = Wish { task: &task.id, target: None, overrides: &overrides };
    let Ok(way) = check_move_within(room, wish) else { return false };
    if !spares.take(task) {
        return false;
    }
    room.migrate(task, &way.target);
    let reason = format!("{DRAIN}{}", node.name);
    let op = Op::CreateMigration {
        tasks: BTreeSet::from([task.id.clone()]),
        target: Some(way.target),
        overrides: Box::new(overrides),
        reason: reason.clone(),
        chosen: None,
    };
    plan.push_for(&task.id, op, reason);
    true
}

/// Counts the in-progress migrations off a node.
fn moving(state: &State, node: &NodeName) -> usize {
    let busy = |m: &&Migration| m.source == *node && m.phase < MigrationPhase::Resumed;
    state.migrations().values().filter(busy).count()
}

/// Stops tasks that have failed or are in restart backoff. They have no state to migrate, and are placed on
/// another node once stopped.
fn plan_cold_moves(state: &State, node: &Node, plan: &mut Plan) {
    let idle = |task: &&Task| {
        task.desired == Desired::Run && task.migration.is_none() && has_nothing_to_carry(state, task)
    };
    for task in state.tasks_on(&node.name).filter(idle) {
        let reason = format!("drain of {}; the task isn't running", node.name);
        plan.push_for(&task.id, Op::StopTask { task: task.id.clone() }, reason);
    }
}
