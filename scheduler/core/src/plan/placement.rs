//! A node for every task that nobody may run and that is wanted: new ones,
//! replaced ones whose old revision has ended, and those of lost nodes.

use super::Plan;
use crate::checkpoints::start;
use crate::command::Op;
use crate::place::waiting::turns;
use crate::place::{Constraints, Needs, Ranking, Room, When};
use crate::state::State;
use dray_model::{Task, TaskPhase, Workload};
use std::cmp::Reverse;

/// How many nodes one plan may rank for the tasks of one workload that need a ranking each. The rest follow in the next plan.
const RANKED_MAX: usize = 20_000;

pub(super) fn plan_placements<'a>(room: &mut Room<'a>, plan: &mut Plan) {
    for workload in by_priority(room.state()) {
        // No node fits, or the best one is silent. Capacity that is being freed for such a task isn't given to a later one.
        for constraints in place_vacant(workload, room, plan) {
            room.remove_stopping();
            if constraints.hold(room).is_none() && constraints.needs.home.is_none() {
                break;
            }
        }
    }
}

/// The workloads that may have waiting tasks, in the order in which they are placed. One that follows others comes after them.
pub(crate) fn by_priority(state: &State) -> Vec<&Workload> {
    let mut all: Vec<_> = state.unsettled().collect();
    all.sort_by_key(|one| (Reverse(one.spec.priority), !one.spec.template.affinity.with.is_empty()));
    all
}

/// The tasks of a workload that are to be placed now, with what each needs.
pub(crate) fn due<'a>(state: &'a State, workload: &'a Workload) -> impl Iterator<Item = (&'a Task, Needs)> {
    let waiting = state.waiting_of(workload).take(turns(state, workload).unwrap_or(usize::MAX));
    let needs =
        move |task: &Task| Needs::to_start(state, &task.id, &workload.spec, &start(state, task, workload));
    waiting.filter(|task| task.suspended.is_none()).map(move |task| (task, needs(task)))
}

/// Returns the constraints of the first tasks that found no node.
fn place_vacant<'a>(workload: &Workload, room: &mut Room<'a>, plan: &mut Plan) -> Vec<Constraints> {
    const UNPLACED_MAX: usize = 16;
    // Tasks of a workload differ only in what they left behind and what they
    // go on from: rank the nodes once for those without either.
    let mut common: Option<Ranking<'a>> = None;
    let (state, mut unplaced, mut ranked) = (room.state(), Vec::new(), 0);
    for (task, needs) in due(state, workload) {
        if plan.is_full() || ranked > RANKED_MAX {
            break;
        }
        let mut place =
            |node| plan.push_for(&task.id, Op::Place { task: task.id.clone(), node }, reason(task));
        if task.nominated_node.is_some()
            && let Some((node, when)) =
                Constraints::new(room, &workload.name, needs.clone()).hold_nominated(room, task)
        {
            if when == When::Now {
                place(node.clone());
            }
            common = None;
            continue;
        }
        let is_common = needs.leftovers.is_empty() && needs.carried.is_none() && needs.home.is_none();
        let reused = common.take().filter(|_| is_common);
        let mut ranking =
            reused.unwrap_or_else(|| Ranking::new(room, Constraints::new(room, &workload.name, needs)));
        let node = ranking.take(room);
        let is_stale = node.is_some() && ranking.constraints.has_domains();
        match node {
            Some(node) => place(node),
            None if unplaced.len() < UNPLACED_MAX => unplaced.push(ranking.constraints.clone()),
            None => {}
        }
        ranked += if is_stale { state.nodes().len() } else { 0 };
        common = (is_common && !is_stale).then_some(ranking);
    }
    unplaced
}

fn reason(task: &Task) -> String {
    match (&task.node, task.observed.phase) {
        (None, _) => "it is new".into(),
        (Some(_), TaskPhase::Stopped) => "its last instance has ended".into(),
        (Some(node), _) => format!("{node} is lost"),
    }
}
