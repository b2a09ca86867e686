//! What checkpoints there are of a task, which can be restored, and whether another can be taken.
//!
//! A checkpoint whose file builds on another's is of use only with all of that chain.

use crate::refusal::Refusal;
use crate::state::State;
use dray_model::checkpoint::Origin;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::node::Capabilities;
use dray_model::spec::NodeLossPolicy;
use dray_model::{Checkpoint, CheckpointPhase, Desired, Task, TaskPhase, Workload};
use std::collections::{BTreeMap, BTreeSet};

/// A checkpoint with those that it builds on, itself first.
pub fn chain<'a>(state: &'a State, first: &'a Checkpoint) -> impl Iterator<Item = &'a Checkpoint> {
    let base = |one: &&'a Checkpoint| state.checkpoint(one.subject.base.as_ref()?);
    std::iter::successors(Some(first), base)
}

/// The one that is being taken of a task.
pub(crate) fn taking<'a>(state: &'a State, task: &TaskId) -> Option<&'a Checkpoint> {
    state.checkpoints().values().find(|c| c.phase == CheckpointPhase::Taking && c.subject.task == *task)
}

/// Who is to have what: its share of all, what its tasks are restored from, and what any of that builds on.
pub(crate) fn wanted(state: &State) -> BTreeMap<&CheckpointName, BTreeSet<&NodeName>> {
    let shares = state.checkpoints().values().map(|checkpoint| (checkpoint, state.share(&checkpoint.name)));
    let restored = state.restoring().filter_map(|(task, checkpoint)| {
        Some((state.checkpoint(checkpoint)?, std::slice::from_ref(task.node.as_ref()?)))
    });
    let mut wanted: BTreeMap<&CheckpointName, BTreeSet<&NodeName>> = BTreeMap::new();
    for (first, nodes) in shares.chain(restored) {
        for one in chain(state, first) {
            wanted.entry(&one.name).or_default().extend(nodes);
        }
    }
    wanted
}

/// The files that more nodes have than are to, each with those that are to. Not as long as one of these lacks it: a node
/// that is let go deletes its file, and it may have been the last one.
pub(crate) fn surplus(state: &State) -> BTreeMap<CheckpointName, BTreeSet<NodeName>> {
    let surplus = wanted(state).into_iter().filter(|(name, nodes)| {
        let holders = state.checkpoint(name).map(|checkpoint| &checkpoint.holders);
        let all_have_it = |holders: &BTreeSet<NodeName>| nodes.iter().all(|node| holders.contains(*node));
        !nodes.is_empty() && holders.is_some_and(|all| all.len() > nodes.len() && all_have_it(all))
    });
    surplus.map(|(name, nodes)| (name.clone(), nodes.into_iter().cloned().collect())).collect()
}

/// Whether a node is there that has its file.
fn has_holder(state: &State, checkpoint: &Checkpoint) -> bool {
    checkpoint.holders.iter().any(|name| state.is_ready(name))
}

/// Whether everything that restoring it needs is on some node that is there.
pub(crate) fn is_at_hand(state: &State, checkpoint: &Checkpoint) -> bool {
    chain(state, checkpoint).all(|one| has_holder(state, one))
}

/// A checkpoint that a task can be made of now.
///
/// # Errors
/// There is none of that name, it isn't ready, or nobody has it.
pub fn restorable<'a>(state: &'a State, name: &CheckpointName) -> Result<&'a Checkpoint, Refusal> {
    let unknown = || Refusal::UnknownCheckpoint { name: name.clone() };
    let checkpoint = state.checkpoint(name).filter(|c| !c.deleted).ok_or_else(unknown)?;
    if !checkpoint.is_ready() {
        return Err(Refusal::CheckpointNotReady { name: name.clone(), why: why_not_ready(checkpoint) });
    }
    match chain(state, checkpoint).find(|one| !has_holder(state, one)) {
        Some(missing) => Err(Refusal::NobodyHas { name: name.clone(), nodes: holders(missing) }),
        None => Ok(checkpoint),
    }
}

fn why_not_ready(checkpoint: &Checkpoint) -> String {
    match (&checkpoint.failure, checkpoint.phase) {
        (Some(failure), _) => format!("it failed: {}", failure.lines().next().unwrap_or_default()),
        (None, CheckpointPhase::Taking) => "it is being taken".into(),
        (None, CheckpointPhase::Ready | CheckpointPhase::Failed) => "there is no file".into(),
    }
}

fn holders(checkpoint: &Checkpoint) -> String {
    let names: Vec<&str> = checkpoint.holders.iter().map(NodeName::as_str).collect();
    if names.is_empty() { "no node has its file".into() } else { format!("{} had it", names.join(", ")) }
}

/// What a task will be made of when it is placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Start<'a> {
    /// Its image.
    Afresh,
    /// Its image, although a checkpoint was wanted.
    Instead { why: String },
    /// A checkpoint.
    From(&'a Checkpoint),
}

/// What a vacant task is made of: what a user chose; or its newest checkpoint, if its owner was lost and its workload says so.
pub(crate) fn start<'a>(state: &'a State, task: &Task, workload: &Workload) -> Start<'a> {
    if let Some(name) = &task.restore {
        let template = state.template(&workload.name, workload.revision);
        return match state.checkpoint(name) {
            Some(chosen) if template.is_some_and(|now| chosen.subject.spec.template.goes_on_as(now)) => {
                Start::From(chosen)
            }
            Some(_) => Start::Instead { why: format!("checkpoint {name} is of another template") },
            None => Start::Instead { why: format!("checkpoint {name} is gone") },
        };
    }
    let lost = task.node.is_some() && task.observed.phase != TaskPhase::Stopped;
    match workload.spec.node_loss() {
        NodeLossPolicy::Restore if lost && task.desired == Desired::Run => newest(state, task, workload),
        NodeLossPolicy::Restore | NodeLossPolicy::Restart | NodeLossPolicy::Wait => Start::Afresh,
    }
}

/// The newest checkpoint of a task from which it could go on now.
fn newest<'a>(state: &'a State, task: &Task, workload: &Workload) -> Start<'a> {
    let found = state.checkpoints().values().filter(|c| {
        // Not of an earlier revision with the same template: who restarts a workload wants to be rid of what it had.
        let same = c.subject.task == task.id && c.subject.revision == workload.revision;
        // Not of an earlier task of that name, nor of one in another cluster.
        let own = c.created_ms >= task.created_ms && c.reason != Origin::Import;
        same && own && c.is_ready() && is_at_hand(state, c)
    });
    match found.max_by_key(|c| (c.file.as_ref().map(|file| file.at_ms), &c.name)) {
        Some(newest) => Start::From(newest),
        None => Start::Instead { why: "there is no checkpoint of it that could be restored".into() },
    }
}

/// From what a task goes on whose node was started anew, if not from its image: as after the node's loss. But one with
/// volumes has them still, and what is in them is newer than any checkpoint.
pub(crate) fn after_boot<'a>(state: &'a State, task: &Task) -> Option<&'a Checkpoint> {
    let workload = state.workload(&task.id.workload).filter(|workload| !workload.deleting)?;
    let template = &workload.spec.template;
    let has_ended = matches!(task.observed.phase, TaskPhase::Exited | TaskPhase::Stopped);
    // A restore that was cut short is begun again by the node itself.
    let was_cut_off = task.desired == Desired::Run && !has_ended && task.restore.is_none();
    let goes_back = workload.spec.node_loss() == NodeLossPolicy::Restore && !template.has_volumes();
    if !was_cut_off || !goes_back || state.is_fenced(task) {
        return None;
    }
    match newest(state, task, workload) {
        Start::From(checkpoint) => Some(checkpoint),
        Start::Afresh | Start::Instead { .. } => None,
    }
}

/// What a node must be able to do to go on with a checkpoint: what the one can that took it, as far as that is known.
pub(crate) fn needed(state: &State, checkpoint: &Checkpoint) -> Capabilities {
    let taker = || state.node(&checkpoint.node).map(|node| &node.about.capabilities);
    checkpoint.needs.as_deref().or_else(taker).cloned().unwrap_or_default()
}
