//! Decides whether a checkpoint of a task can be taken.
use crate::checkpoints::{chain, in_progress, restorable};
use crate::place::checkpoint_params;
use crate::place::waiting::reason;
use crate::refusal::{PlacementBlocker, Refusal};
use crate::state::State;
use dray_model::checkpoint::CHAIN_MAX;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::migration::MigrationParams;
use dray_model::node::Capabilities;
use dray_model::{DesiredState, Liveness, Task, TaskPhase};

/// Where and how to take a checkpoint that has passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckpointPlan {
    /// The node that runs the task.
    pub(crate) node: NodeName,
    /// The migration parameters, such as mode and timeout, with which the checkpoint is taken.
    pub(crate) params: MigrationParams,
}

/// Checks whether a checkpoint of a task can be taken now: incremental on top of `base`, or else full.
pub(crate) fn check(
    state: &State,
    id: &TaskId,
    base: Option<&CheckpointName>,
) -> Result<CheckpointPlan, Refusal> {
    let unknown = || Refusal::UnknownTask { task: id.clone() };
    let task = state.task(id).ok_or_else(unknown)?;
    let workload = state.workload(&id.workload).ok_or_else(unknown)?;
    let node = check_task(state, task)?;
    let capabilities = check_node(state, id, node)?;
    if let Some(base) = base {
        check_base(state, id, base)?;
    }
    let params = checkpoint_params(&workload.spec.migration, capabilities);
    Ok(CheckpointPlan { node: node.clone(), params })
}

/// Checks that a task is running and not being stopped, paused, migrated or checkpointed. Returns its node.
pub(crate) fn check_task<'a>(state: &State, task: &'a Task) -> Result<&'a NodeName, Refusal> {
    let id = || task.id.clone();
    let Some(node) = &task.node else {
        return Err(Refusal::NotPlaced { task: id(), why: reason(state, task) });
    };
    if task.desired == DesiredState::Stop {
        return Err(Refusal::Stopping { task: id() });
    }
    if task.paused {
        return Err(Refusal::Paused { task: id() });
    }
    if let Some(migration) = task.migration.or_else(|| pending_postcopy(state, &task.id)) {
        return Err(Refusal::AlreadyMigrating { task: id(), migration });
    }
    if let Some(taking) = in_progress(state, &task.id) {
        return Err(Refusal::BeingCheckpointed { task: id(), checkpoint: taking.name.clone() });
    }
    if task.observed.phase != TaskPhase::Running && state.is_ready(node) {
        return Err(Refusal::NothingToCheckpoint { task: id(), phase: task.observed.phase });
    }
    Ok(node)
}

/// The post-copy migration whose source still holds some of the task's memory, if any.
fn pending_postcopy(state: &State, task: &TaskId) -> Option<dray_model::MigrationId> {
    state.migrations().values().find(|m| m.task == *task && m.is_postcopy_pending()).map(|m| m.id)
}

fn check_node<'a>(state: &'a State, task: &TaskId, name: &NodeName) -> Result<&'a Capabilities, Refusal> {
    let node = state.require_node(name)?;
    let blocker = match node.liveness {
        Liveness::Lost => PlacementBlocker::Lost,
        Liveness::Ready if node.info.capabilities.criu.is_empty() => PlacementBlocker::NoCriu,
        Liveness::Ready => return Ok(&node.info.capabilities),
    };
    Err(Refusal::CannotCheckpoint { task: task.clone(), node: name.clone(), problem: blocker })
}

fn check_base(state: &State, task: &TaskId, name: &CheckpointName) -> Result<(), Refusal> {
    let base = restorable(state, name)?;
    if base.subject.task != *task {
        let of = base.subject.task.clone();
        return Err(Refusal::ForeignBase { base: name.clone(), of, task: task.clone() });
    }
    if chain(state, base).count() >= CHAIN_MAX {
        return Err(Refusal::ChainTooLong { base: name.clone() });
    }
    Ok(())
}
