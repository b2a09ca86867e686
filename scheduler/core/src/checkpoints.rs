//! Queries about checkpoints: where their files belong, which can be restored, and whether a new
//! one can be taken.
//!
//! An incremental checkpoint can be restored only together with the whole chain of base checkpoints
//! that it builds on.
//!
//! A node deletes a checkpoint file only when the log says so (`ReleaseFiles`), and then doesn't
//! count as a holder until it reports the file again. An agent reports all its files at the start
//! of each session, and the log forgets any others.

use std::collections::{BTreeMap, BTreeSet};

use dray_model::checkpoint::{CheckpointKeyId, CheckpointOrigin};
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::node::Capabilities;
use dray_model::spec::{NodeLossPolicy, Template};
use dray_model::{Checkpoint, CheckpointPhase, DesiredState, Task, TaskPhase, Workload};

use crate::refusal::Refusal;
use crate::state::State;
use crate::version::ClusterVersion;

/// Iterates over a checkpoint and then, if it is incremental, the chain of base checkpoints that it
/// builds on.
pub fn chain<'a>(state: &'a State, first: &'a Checkpoint) -> impl Iterator<Item = &'a Checkpoint> {
    let base = |one: &&'a Checkpoint| state.checkpoint(one.subject.base.as_ref()?);
    // Bases that were adopted from a node may form a cycle.
    std::iter::successors(Some(first), base).take(dray_model::checkpoint::CHAIN_MAX)
}

/// The task's in-progress checkpoint, if any.
pub(crate) fn checkpoint_in_progress<'a>(
    state: &'a State,
    task: &TaskId,
) -> Option<&'a Checkpoint> {
    state
        .checkpoints()
        .values()
        .find(|c| c.phase == CheckpointPhase::Taking && c.subject.task == *task)
}

/// The nodes that should hold each checkpoint file: those chosen to keep a copy, and those
/// restoring a task from it. Each also needs the base checkpoints that it builds on.
pub(crate) fn desired_holders(state: &State) -> BTreeMap<&CheckpointName, BTreeSet<&NodeName>> {
    let shares = state.checkpoints().values().map(|c| (c, state.checkpoint_keepers(&c.name)));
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

/// The checkpoint files that are on more nodes than needed, each with the nodes that should keep
/// it. A file is omitted until all of those have it, because the other nodes then delete their
/// copies, which might be the last.
pub(crate) fn over_replicated(state: &State) -> BTreeMap<CheckpointName, BTreeSet<NodeName>> {
    let surplus = desired_holders(state).into_iter().filter(|(name, nodes)| {
        let holders = state.checkpoint(name).map(|checkpoint| &checkpoint.holders);
        let all_have_it =
            |holders: &BTreeSet<NodeName>| nodes.iter().all(|node| holders.contains(*node));
        !nodes.is_empty() && holders.is_some_and(|all| all.len() > nodes.len() && all_have_it(all))
    });
    surplus.map(|(name, nodes)| (name.clone(), nodes.into_iter().cloned().collect())).collect()
}

/// Chooses the key of a new checkpoint. There is none while some node may not know encrypted files.
pub fn choose_key(state: &State) -> Option<CheckpointKeyId> {
    let id =
        CheckpointKeyId { key_number: state.trust().key_number(), chosen_ms: state.clock_ms() };
    (state.cluster_version() >= ClusterVersion::V2).then_some(id)
}

/// Whether a node may have the keys of a checkpoint and of its bases: only while it takes that
/// checkpoint, or restores a task from it. Holding the file isn't enough.
pub fn may_decrypt(state: &State, node: &NodeName, checkpoint: &Checkpoint) -> bool {
    let takes = checkpoint.phase == CheckpointPhase::Taking && checkpoint.node == *node;
    let mut restoring = state.restoring();
    takes
        || restoring
            .any(|(task, name)| *name == checkpoint.name && task.node.as_ref() == Some(node))
}

/// Whether a ready node holds the checkpoint's file.
fn has_holder(state: &State, checkpoint: &Checkpoint) -> bool {
    checkpoint.holders.iter().any(|name| state.is_ready(name))
}

/// Whether the files of the checkpoint, and of all base checkpoints that it builds on, are each on
/// a ready node.
pub(crate) fn is_available(state: &State, checkpoint: &Checkpoint) -> bool {
    chain(state, checkpoint).all(|one| has_holder(state, one))
}

/// Returns the named checkpoint if it can be restored now.
///
/// # Errors
/// The checkpoint doesn't exist, isn't ready, or has a file in its chain that no ready node holds.
pub fn restorable<'a>(state: &'a State, name: &CheckpointName) -> Result<&'a Checkpoint, Refusal> {
    let unknown = || Refusal::UnknownCheckpoint { name: name.clone() };
    let checkpoint = state.checkpoint(name).filter(|c| !c.deleted).ok_or_else(unknown)?;
    if !checkpoint.is_ready() {
        return Err(Refusal::CheckpointNotReady {
            name: name.clone(),
            why: why_not_ready(checkpoint),
        });
    }

    match chain(state, checkpoint).find(|one| !has_holder(state, one)) {
        Some(missing) => {
            Err(Refusal::CheckpointUnavailable { name: name.clone(), nodes: holders(missing) })
        }
        None => Ok(checkpoint),
    }
}

fn why_not_ready(checkpoint: &Checkpoint) -> String {
    match (&checkpoint.failure, checkpoint.phase) {
        (Some(failure), _) => format!("it failed: {}", failure.lines().next().unwrap_or_default()),
        (None, CheckpointPhase::Taking) => "it is still in progress".into(),
        (None, CheckpointPhase::Ready | CheckpointPhase::Failed) => "it has no file".into(),
    }
}

fn holders(checkpoint: &Checkpoint) -> String {
    let names: Vec<&str> = checkpoint.holders.iter().map(NodeName::as_str).collect();
    if names.is_empty() {
        "no node holds the file".into()
    } else {
        format!("last held by {}", names.join(", "))
    }
}

/// What a task is started from when it is placed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartSource<'a> {
    /// Start the task from its container image.
    Image,
    /// Start the task from its container image, because the desired checkpoint can't be used.
    ImageFallback {
        why: String,
    },
    Checkpoint(&'a Checkpoint),
}

impl<'a> StartSource<'a> {
    pub(crate) fn checkpoint(&self) -> Option<&'a Checkpoint> {
        match self {
            StartSource::Checkpoint(checkpoint) => Some(checkpoint),
            StartSource::Image | StartSource::ImageFallback { .. } => None,
        }
    }
}

/// Chooses what a task that is being placed starts from: the checkpoint that a user requested, its
/// newest checkpoint if its node was lost and `onNodeLoss` is `restore`, or else its container
/// image.
pub(crate) fn start_source<'a>(
    state: &'a State,
    task: &Task,
    workload: &Workload,
) -> StartSource<'a> {
    if let Some(name) = &task.restore {
        let template = state.template(&workload.name, workload.revision);
        let matches_current_template = |checkpointed: &Template| {
            template.is_some_and(|current| checkpointed.can_update_in_place(current))
        };
        let why = match state.checkpoint(name) {
            Some(chosen) if matches_current_template(&chosen.subject.spec.template) => {
                return StartSource::Checkpoint(chosen);
            }
            Some(_) => format!("checkpoint {name} was taken with a different template"),
            None => format!("checkpoint {name} no longer exists"),
        };
        return StartSource::ImageFallback { why };
    }

    // A task that is placed again although its node never reported it stopped has lost that node.
    let was_on_lost_node = task.node.is_some() && task.observed.phase != TaskPhase::Stopped;
    match workload.spec.node_loss() {
        NodeLossPolicy::Restore if was_on_lost_node && task.desired == DesiredState::Run => {
            newest_checkpoint_or_image(state, task, workload)
        }
        NodeLossPolicy::Restore | NodeLossPolicy::Restart | NodeLossPolicy::Wait => {
            StartSource::Image
        }
    }
}

/// Chooses the newest checkpoint that the task could be restored from now, or else its image.
fn newest_checkpoint_or_image<'a>(
    state: &'a State,
    task: &Task,
    workload: &Workload,
) -> StartSource<'a> {
    let found = state.checkpoints().values().filter(|c| {
        // Ignore earlier revisions, even with the same template: restarting a workload is meant to
        // discard its state.
        let same = c.subject.task == task.id && c.subject.revision == workload.revision;
        // Ignore checkpoints of an earlier task with the same name, and imported ones.
        let own = c.created_ms >= task.created_ms && c.reason != CheckpointOrigin::Import;
        same && own && c.is_ready() && is_available(state, c)
    });
    match found.max_by_key(|c| (c.file.as_ref().map(|file| file.at_ms), &c.name)) {
        Some(newest) => StartSource::Checkpoint(newest),
        None => StartSource::ImageFallback { why: "the task has no restorable checkpoint".into() },
    }
}

/// The checkpoint to restore a task from after its node rebooted, chosen as after a node loss.
/// Tasks with volumes get none, because the volumes survive a reboot and are newer than any
/// checkpoint.
pub(crate) fn after_reboot<'a>(state: &'a State, task: &Task) -> Option<&'a Checkpoint> {
    let workload = state.workload(&task.id.workload).filter(|workload| !workload.deleting)?;
    let spec = &workload.spec;
    let has_ended = matches!(task.observed.phase, TaskPhase::Exited | TaskPhase::Stopped);
    // The node retries an interrupted restore on its own.
    let was_cut_off = task.desired == DesiredState::Run && !has_ended && task.restore.is_none();
    let goes_back = spec.node_loss() == NodeLossPolicy::Restore && !spec.has_lasting_volumes();
    if !was_cut_off || !goes_back || state.is_fenced(task) {
        return None;
    }

    newest_checkpoint_or_image(state, task, workload).checkpoint()
}

/// The capabilities that a node needs to restore a checkpoint: those of the node that took it, as
/// far as they are known.
pub(crate) fn required_capabilities(state: &State, checkpoint: &Checkpoint) -> Capabilities {
    let taker = || state.node(&checkpoint.node).map(|node| &node.info.capabilities);
    let mut needs = checkpoint.needs.as_deref().or_else(taker).cloned().unwrap_or_default();
    needs.cpu_features.limit_to(checkpoint.subject.spec.template.cpu_baseline);
    needs
}
