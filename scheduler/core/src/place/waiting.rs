//! Why a task waits. Computed from the state when somebody asks, and never written to the log: it changes with every node
//! that comes, goes or fills up.

use crate::checkpoints::start;
use crate::place::{Constraints, Needs, Ranking, Room, When};
use crate::replication::{FailoverBlocker, VolumeGroup};
use crate::state::State;
use dray_model::ids::{CheckpointName, WorkloadName};
use dray_model::{Task, Workload};
use std::collections::BTreeMap;

/// Answers for many tasks of one state. The tasks of a workload wait for the same reason most of the time, so that is looked
/// for once for each workload.
#[derive(Debug)]
pub struct Reasons<'a> {
    state: &'a State,
    common: BTreeMap<&'a WorkloadName, Option<String>>,
}

impl<'a> Reasons<'a> {
    /// Nobody has asked yet.
    pub fn new(state: &'a State) -> Reasons<'a> {
        Reasons { state, common: BTreeMap::new() }
    }

    /// Why a task isn't running: what its node says, or why it has none. Empty if there is nothing to say.
    pub fn of(&mut self, task: &'a Task) -> String {
        if !self.state.is_waiting(task) {
            return task.observed.message.clone();
        }
        let is_common = task.node.is_none() && task.restore.is_none() && task.suspended.is_none();
        let why = match is_common {
            true => {
                self.common.entry(&task.id.workload).or_insert_with(|| why_waits(self.state, task)).clone()
            }
            false => why_waits(self.state, task),
        };
        why.unwrap_or_else(|| task.observed.message.clone())
    }
}

/// Why one task isn't running.
pub fn reason(state: &State, task: &Task) -> String {
    Reasons::new(state).of(task)
}

/// How many tasks of a job may begin now; `None`: all of them.
pub(crate) fn turns(state: &State, workload: &Workload) -> Option<usize> {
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
    let mut room = Room::new(state);
    let constraints = Constraints::new(&room, &workload.name, needs);
    let waits_for = |node| format!("waits for tasks to leave {node}");
    if let Some((node, when)) = constraints.hold_nominated(&mut room, task) {
        return (when != When::Now).then(|| waits_for(node));
    }
    if state.nodes().values().any(|node| constraints.check(&room, node, When::Now).is_ok()) {
        return None;
    }
    room.remove_stopping();
    if let Some(node) = constraints.hold(&mut room) {
        return Some(waits_for(node));
    }
    let volume = constraints.needs.home.as_ref().and_then(|home| home.volume.as_ref());
    let remedy =
        volume.map(|volume| format!("; `clusterctl volume move {volume} --to NODE` lets it start elsewhere"));
    Some(format!(
        "no node can take it: {}{}",
        Ranking::new(&room, constraints).tally(),
        remedy.unwrap_or_default()
    ))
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
