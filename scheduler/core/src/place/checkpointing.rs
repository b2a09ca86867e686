//! Decides whether a checkpoint of a task can be taken.
use dray_model::checkpoint::CHAIN_MAX;
use dray_model::ids::{CheckpointName, NodeName, TaskId};
use dray_model::migration::MigrationParams;
use dray_model::{Task, TaskPhase};

use super::migration::{check_can_dump, check_undisturbed};
use crate::checkpoints::{chain, restorable};
use crate::place::checkpoint_params;
use crate::refusal::Refusal;
use crate::state::State;

/// Where and how to take a checkpoint that has passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CheckpointPlan {
    /// The node that runs the task.
    pub(crate) node: NodeName,
    /// The migration parameters, such as mode and timeout, with which the checkpoint is taken.
    pub(crate) params: MigrationParams,
}

/// Checks whether a checkpoint of a task can be taken now: incremental on top of `base`, or else
/// full.
pub(crate) fn check(
    state: &State,
    id: &TaskId,
    base: Option<&CheckpointName>,
) -> Result<CheckpointPlan, Refusal> {
    let task = state.require_task(id)?;
    let workload =
        state.workload(&id.workload).ok_or_else(|| Refusal::UnknownTask { task: id.clone() })?;
    let node = state.require_node(check_task(state, task)?)?;
    let unfit =
        |problem| Refusal::CannotCheckpoint { task: id.clone(), node: node.name.clone(), problem };
    check_can_dump(node).map_err(unfit)?;

    if let Some(base) = base {
        check_base(state, id, base)?;
    }

    let params = checkpoint_params(&workload.spec.migration, &node.info.capabilities);
    Ok(CheckpointPlan { node: node.name.clone(), params })
}

/// Checks that a task is running and not being stopped, paused, migrated or checkpointed. Returns
/// its node.
pub(crate) fn check_task<'a>(state: &State, task: &'a Task) -> Result<&'a NodeName, Refusal> {
    let node = check_undisturbed(
        state,
        task,
        task.migration.or_else(|| pending_postcopy(state, &task.id)),
    )?;

    if task.observed.phase != TaskPhase::Running && state.is_ready(node) {
        return Err(Refusal::NothingToCheckpoint {
            task: task.id.clone(),
            phase: task.observed.phase,
        });
    }

    Ok(node)
}

/// The post-copy migration whose source still holds some of the task's memory, if any.
fn pending_postcopy(state: &State, task: &TaskId) -> Option<dray_model::MigrationId> {
    state.migrations().values().find(|m| m.task == *task && m.is_postcopy_pending()).map(|m| m.id)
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
