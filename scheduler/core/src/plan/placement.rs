//! A node for every task that nobody may run and that is wanted: new ones,
//! replaced ones whose old revision has ended, and those of lost nodes.

use super::Plan;
use crate::checkpoints::start;
use crate::command::Op;
use crate::place::{Needs, Ranking, Room, way_to_room};
use crate::replication::{FailoverBlocker, VolumeGroup};
use crate::state::State;
use dray_model::ids::CheckpointName;
use dray_model::{Task, TaskPhase, Workload};

pub(super) fn plan_placements<'a>(room: &mut Room<'a>, plan: &mut Plan) {
    let state = room.state();
    for workload in state.unsettled() {
        place_vacant(state, workload, room, plan);
    }
}

fn place_vacant<'a>(state: &'a State, workload: &Workload, room: &mut Room<'a>, plan: &mut Plan) {
    // Tasks of a workload differ only in what they left behind and what they
    // go on from: rank the nodes once for those without either.
    let mut common: Option<Ranking<'a>> = None;
    let turns = turns(state, workload).unwrap_or(usize::MAX);
    for task in state.waiting_of(workload).take(turns) {
        if plan.is_full() {
            return;
        }
        if task.suspended.is_some() {
            continue;
        }
        let start = start(state, task, workload);
        let needs = Needs::to_start(state, &task.id, &workload.spec, &start);
        if needs.leftovers.is_empty() && needs.carried.is_none() && needs.home.is_none() {
            let ranking = common.get_or_insert_with(|| Ranking::new(room, &workload.name, needs));
            place_task(task, ranking, room, plan);
        } else {
            place_task(task, &mut Ranking::new(room, &workload.name, needs), room, plan);
            common = None;
        }
    }
}

fn place_task<'a>(task: &Task, ranking: &mut Ranking<'a>, room: &mut Room<'a>, plan: &mut Plan) {
    let id = task.id.clone();
    if let Some(node) = ranking.take(room) {
        plan.push_for(&task.id, Op::Place { task: id, node }, reason(task));
    }
    // Otherwise no node fits, its node is silent, or this plan itself has used up the room: a later one decides.
}

/// How many tasks of a job may begin now; `None`: all of them.
fn turns(state: &State, workload: &Workload) -> Option<usize> {
    let job = workload.spec.job.as_ref()?;
    let runs = |task: &&Task| !state.is_vacant(task) && !state.is_done(task);
    let running = state.wanted_of(workload).filter(runs).count();
    Some(usize::try_from(job.parallelism).unwrap_or(usize::MAX).saturating_sub(running))
}

/// Why a task waits that is wanted and that nobody may run; nothing if it is about to be placed.
pub(crate) fn why_waits(state: &State, task: &Task) -> Option<String> {
    if let Some(checkpoint) = &task.suspended {
        return Some(suspended(state, checkpoint));
    }
    let workload = state.workload(&task.id.workload)?;
    if let Some(job) = workload.spec.job.as_ref().filter(|_| turns(state, workload) == Some(0)) {
        return Some(format!("waits for its turn: {} at a time", job.parallelism));
    }
    let needs = Needs::to_start(state, &task.id, &workload.spec, &start(state, task, workload));
    if let Some(home) = needs.home.as_ref().filter(|home| !state.is_ready(&home.node)) {
        let volume = home.volume.as_ref().map(|volume| format!(": volume {volume} is there"));
        let failover = why_no_failover(state, task).unwrap_or_default();
        return Some(format!(
            "waits for {}, which is lost{}{failover}",
            home.node,
            volume.unwrap_or_default()
        ));
    }
    let ranking = Ranking::new(&Room::new(state), &workload.name, needs.clone());
    (ranking.tally().fits() == 0).then(|| match way_to_room(state, &needs, ranking.tally()) {
        Some(way) => format!("{}; {way}", no_node(&ranking)),
        None => no_node(&ranking),
    })
}

/// Why a task with replicated volumes doesn't fail over, and what the user can do.
fn why_no_failover(state: &State, task: &Task) -> Option<String> {
    let group = VolumeGroup::of_slot(state, &task.id)
        .filter(|group| group.policy().is_some() || group.has_replicas())?;
    let blocker = match group.failover() {
        Ok(replica) => {
            let (node, task) = (&replica.node, &task.id);
            return Some(format!(
                "; `clusterctl volume failover {task}` continues from the replica on {node} at once"
            ));
        }
        Err(blocker) => blocker,
    };
    let remedy = match blocker {
        FailoverBlocker::TooFarBehind { .. } => {
            format!("; `clusterctl volume failover {}` accepts that loss", task.id)
        }
        FailoverBlocker::NoCompleteReplica => {
            "; `clusterctl get volumes` lists older data, if there is any".into()
        }
        FailoverBlocker::PrimaryReady(_) | FailoverBlocker::ReplicaLost(_) => String::new(),
    };
    Some(format!(", and {blocker}{remedy}"))
}

fn no_node(ranking: &Ranking<'_>) -> String {
    format!("no node can take it: {}", ranking.tally())
}

fn suspended(state: &State, checkpoint: &CheckpointName) -> String {
    if state.checkpoint(checkpoint).is_some_and(|found| !found.deleted) {
        return format!(
            "stopped by checkpoint {checkpoint}; `clusterctl checkpoint restore {checkpoint}` lets it go on"
        );
    }
    format!(
        "stopped by checkpoint {checkpoint}, which was deleted; restore another one of it, or scale its workload \
         down and up again"
    )
}

fn reason(task: &Task) -> String {
    match (&task.node, task.observed.phase) {
        (None, _) => "it is new".into(),
        (Some(_), TaskPhase::Stopped) => "its last instance has ended".into(),
        (Some(node), _) => format!("{node} is lost"),
    }
}
