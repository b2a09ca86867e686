//! Assigns a node to every pending task: new tasks, replaced tasks whose old revision has stopped, and tasks
//! of lost nodes.

use super::Plan;
use crate::checkpoints::start_source;
use crate::command::Op;
use crate::place::waiting::remaining_parallelism;
use crate::place::{ClusterSnapshot, Constraints, Horizon, Ranking, TaskRequirements};
use crate::state::State;
use dray_model::{Task, TaskPhase, Workload};
use std::cmp::Reverse;

/// Bounds planning time for a workload whose placement rules require ranking all nodes again for each task:
/// the maximum number of node scores per reconciliation pass. Remaining tasks are placed in the next pass.
const RANKED_NODES_MAX: usize = 20_000;

pub(super) fn plan_placements<'a>(snapshot: &mut ClusterSnapshot<'a>, plan: &mut Plan) {
    for workload in by_priority(snapshot.state()) {
        // For these tasks no node fits, or the best one is silent. Reserve capacity that is being freed, so
        // that later tasks don't take it.
        for constraints in place_pending(workload, snapshot, plan) {
            snapshot.remove_stopping();
            if constraints.reserve_after_departures(snapshot).is_none() && constraints.needs.pinned.is_none()
            {
                break;
            }
        }
    }
}

/// Returns the workloads that may have pending tasks, in placement order: highest priority first, and within
/// a priority, those with `affinity.with` last.
pub(crate) fn by_priority(state: &State) -> Vec<&Workload> {
    let mut all: Vec<_> = state.unsettled().collect();
    all.sort_by_key(|one| (Reverse(one.spec.priority), !one.spec.template.affinity.with.is_empty()));
    all
}

/// Returns a workload's tasks that should be placed now, each with its requirements.
pub(crate) fn tasks_to_place<'a>(
    state: &'a State,
    workload: &'a Workload,
) -> impl Iterator<Item = (&'a Task, TaskRequirements)> {
    let waiting =
        state.waiting_of(workload).take(remaining_parallelism(state, workload).unwrap_or(usize::MAX));
    let needs = move |task: &Task| {
        TaskRequirements::to_start(state, &task.id, &workload.spec, &start_source(state, task, workload))
    };
    waiting.filter(|task| task.suspended.is_none()).map(move |task| (task, needs(task)))
}

/// Places a workload's pending tasks, and returns the constraints of the first few that fit on no node.
fn place_pending<'a>(
    workload: &Workload,
    snapshot: &mut ClusterSnapshot<'a>,
    plan: &mut Plan,
) -> Vec<Constraints> {
    const UNPLACED_MAX: usize = 16;
    // A workload's tasks differ only in leftovers from migrations, checkpoints to restore, pinned nodes and floating IPs.
    // Rank the nodes once for all tasks with none of these.
    let mut common: Option<Ranking<'a>> = None;
    let (state, mut unplaced, mut ranked) = (snapshot.state(), Vec::new(), 0);
    for (task, needs) in tasks_to_place(state, workload) {
        if plan.is_full() || ranked > RANKED_NODES_MAX {
            break;
        }
        let mut place =
            |node| plan.push_for(&task.id, Op::Place { task: task.id.clone(), node }, reason(task));
        if task.nominated_node.is_some()
            && let Some((node, when)) =
                Constraints::new(snapshot, &workload.name, needs.clone()).reserve_nominated(snapshot, task)
        {
            if when == Horizon::Now {
                place(node.clone());
            }
            common = None;
            continue;
        }
        let is_common = needs.leftovers.is_empty()
            && needs.restore.is_none()
            && needs.pinned.is_none()
            && needs.floating_ip == Ok(None);
        let reused = common.take().filter(|_| is_common);
        let mut ranking = reused
            .unwrap_or_else(|| Ranking::new(snapshot, Constraints::new(snapshot, &workload.name, needs)));
        let node = ranking.reserve_best(snapshot);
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
        (None, _) => "new task".into(),
        (Some(_), TaskPhase::Stopped) => "the previous instance has stopped".into(),
        (Some(node), _) => format!("{node} is lost"),
    }
}
