//! Assigns a node to every pending task: new tasks, replaced tasks whose old revision has stopped,
//! and tasks of lost nodes.

use std::cmp::Reverse;

use dray_model::ids::NodeName;
use dray_model::{Task, TaskPhase, Workload};

use super::Plan;
use crate::checkpoints::start_source;
use crate::command::Op;
use crate::place::replacing::volume_destination;
use crate::place::room::shortfall;
use crate::place::waiting::{moving_to, remaining_parallelism};
use crate::place::{ClusterSnapshot, Constraints, Horizon, PinnedNode, Ranking, TaskRequirements};
use crate::refusal::PlacementBlocker;
use crate::state::State;

/// Bounds planning time for a workload whose placement rules require ranking all nodes again for
/// each task: the maximum number of node scores per reconciliation pass. Remaining tasks are placed
/// in the next pass. More would place such a workload in fewer passes, but keep other work waiting.
const RANKED_NODES_MAX: usize = 20_000;
/// How long the balancer gets to free capacity on a volume's node, which is quicker than a copy.
/// Longer than the balancer's longest interval (five times `BALANCE_INTERVAL`), so that it gets a
/// round.
const VOLUME_MOVE_DELAY_MS: u64 = 15_000;

pub(super) fn plan_placements<'a>(snapshot: &mut ClusterSnapshot<'a>, plan: &mut Plan) {
    for workload in by_priority(snapshot.state()) {
        // For these tasks no node fits, or the best one is silent. Reserve capacity that is being
        // freed, so that later tasks don't take it.
        for constraints in place_pending(workload, snapshot, plan) {
            snapshot.mark_stopping_as_leaving();
            if constraints.reserve_after_departures(snapshot).is_none()
                && has_common_requirements(&constraints.needs)
            {
                break;
            }
        }
    }
}

/// Returns the workloads that may have pending tasks, in placement order: highest priority first,
/// and within a priority, those with `affinity.with` last.
pub(crate) fn by_priority(state: &State) -> Vec<&Workload> {
    let mut all: Vec<_> = state.unsettled().collect();
    all.sort_by_key(|one| {
        (Reverse(one.spec.priority), !one.spec.template.affinity.with.is_empty())
    });
    all
}

/// Returns a workload's tasks that should be placed now, each with its requirements.
pub(crate) fn tasks_to_place<'a>(
    state: &'a State,
    workload: &'a Workload,
) -> impl Iterator<Item = (&'a Task, TaskRequirements)> {
    let limit = remaining_parallelism(state, workload).unwrap_or(usize::MAX);

    state
        .waiting_of(workload)
        .take(limit)
        .filter(|task| task.suspended.is_none() && moving_to(state, task).is_none())
        .map(move |task| {
            let start = start_source(state, task, workload);
            (task, TaskRequirements::to_start(state, &task.id, &workload.spec, &start))
        })
}

/// Places a workload's pending tasks, and returns the constraints of the first few that fit on no
/// node.
fn place_pending<'a>(
    workload: &Workload,
    snapshot: &mut ClusterSnapshot<'a>,
    plan: &mut Plan,
) -> Vec<Constraints> {
    /// Few, because a workload's tasks mostly have the same constraints, and each entry is a copy.
    const UNPLACED_MAX: usize = 16;

    let state = snapshot.state();
    let mut unplaced = Vec::new();
    // Ranking all nodes is costly, so one ranking serves consecutive tasks that have only the
    // requirements common to the whole workload. Each iteration takes the ranking out of this
    // variable, and puts it back only if it is still valid.
    let mut reusable_ranking: Option<Ranking<'a>> = None;
    let mut nodes_reranked = 0;

    for (task, needs) in tasks_to_place(state, workload) {
        if plan.is_full() || nodes_reranked > RANKED_NODES_MAX {
            break;
        }

        let previous_ranking = reusable_ranking.take();
        // A task for which others were preempted goes to the node that they are leaving.
        if try_nominated_node(snapshot, task, &needs, plan) {
            continue;
        }

        let can_share_ranking = has_common_requirements(&needs);
        let mut ranking = match previous_ranking {
            Some(ranking) if can_share_ranking => ranking,
            _ => Ranking::new(snapshot, Constraints::new(snapshot, &workload.name, needs)),
        };

        if let Some(node) = ranking.reserve_best(snapshot) {
            place(task, node, plan);
            // With a topology spread, each placement changes the scores of the other nodes, so the
            // ranking is dropped. Count the cost of the next one, to bound this pass's time.
            if ranking.constraints.has_topology_spread() {
                nodes_reranked += state.nodes().len();
                continue;
            }
        } else {
            // No node fits. The task may be tied to an unsuitable node by its volumes.
            plan_volume_move(snapshot, workload, task, &ranking.constraints, plan);
            if unplaced.len() < UNPLACED_MAX {
                unplaced.push(ranking.constraints.clone());
            }
        }

        if can_share_ranking {
            reusable_ranking = Some(ranking);
        }
    }

    unplaced
}

/// Reserves the node on which others were preempted for a task, and places the task as soon as they
/// have left. Returns `false` if the task has no such node, or can't go there after all.
fn try_nominated_node(
    snapshot: &mut ClusterSnapshot<'_>,
    task: &Task,
    needs: &TaskRequirements,
    plan: &mut Plan,
) -> bool {
    if task.nominated_node.is_none() {
        return false;
    }

    let constraints = Constraints::new(snapshot, &task.id.workload, needs.clone());
    let Some((node, when)) = constraints.reserve_nominated(snapshot, task) else { return false };
    if when == Horizon::Now {
        place(task, node.clone(), plan);
    }
    true
}

/// Whether a task has none of the requirements in which the tasks of one workload can differ.
fn has_common_requirements(needs: &TaskRequirements) -> bool {
    needs.uncleaned_sources.is_empty()
        && needs.restore.is_none()
        && needs.pinned_node.is_none()
        && needs.floating_ip == Ok(None)
}

fn place(task: &Task, node: NodeName, plan: &mut Plan) {
    plan.push_for(&task.id, Op::Place { task: task.id.clone(), node }, reason(task));
}

/// Plans to move a task's volumes if they tie it to a node where it can't start, and another node
/// would fit. Does nothing for a task that no volume ties to a node.
fn plan_volume_move(
    snapshot: &ClusterSnapshot<'_>,
    workload: &Workload,
    task: &Task,
    constraints: &Constraints,
    plan: &mut Plan,
) {
    let state = snapshot.state();
    let Some(PinnedNode { node: node_name, volume: Some(volume_id) }) =
        &constraints.needs.pinned_node
    else {
        return;
    };
    // A node under maintenance is expected back, so its volumes stay.
    let Some(node) = state.node(node_name).filter(|node| node.outage.is_none()) else { return };
    // The volumes also stay if the task will fit once the tasks that are leaving have left.
    let Err(blocker) = constraints.check(snapshot, node, Horizon::AfterDepartures) else { return };

    // Give the balancer time to free capacity, or the node to clean up after an earlier migration.
    // Both are quicker than copying the volumes.
    let lacks_capacity = shortfall(&blocker).is_some();
    let may_be_temporary = lacks_capacity || matches!(blocker, PlacementBlocker::Leftover { .. });
    if may_be_temporary
        && snapshot.now_ms() < task.observed.last_transition_ms + VOLUME_MOVE_DELAY_MS
    {
        return;
    }

    let Some(target) = volume_destination(snapshot, task, &workload.spec) else { return };
    let Some(volume) = state.volume(volume_id) else { return };
    let is_already_moving_there = volume.destination.as_ref() == Some(&target);
    if !is_already_moving_there {
        let reason = format!("{} can't start on {}: {blocker}", task.id, node.name);
        plan.push_for(&task.id, Op::MoveVolume { id: volume_id.clone(), node: target }, reason);
    }
}

fn reason(task: &Task) -> String {
    match (&task.node, task.observed.phase) {
        (None, _) => "new task".into(),
        (Some(_), TaskPhase::Stopped) => "the previous instance has stopped".into(),
        (Some(node), _) => format!("{node} is lost"),
    }
}
