//! Decides whether a user may send a signal to a task. The signal itself bypasses the Raft log.

use dray_model::ids::TaskId;

use crate::checkpoints::checkpoint_in_progress;
use crate::refusal::Refusal;
use crate::state::State;

/// Checks that a signal would reach a task's processes now. A task that is being stopped passes, so
/// that a user can cut its grace period short.
///
/// # Errors
/// Fails if the task is paused. Also fails during a migration or a checkpoint, which would lose a
/// signal that arrives after the dump.
pub fn check_signal(state: &State, id: &TaskId) -> Result<(), Refusal> {
    let task = state.require_task(id)?;

    if task.paused {
        return Err(Refusal::Paused { task: id.clone() });
    }
    if let Some(migration) = task.migration {
        return Err(Refusal::AlreadyMigrating { task: id.clone(), migration });
    }
    if let Some(taking) = checkpoint_in_progress(state, id) {
        return Err(Refusal::BeingCheckpointed {
            task: id.clone(),
            checkpoint: taking.name.clone(),
        });
    }

    Ok(())
}
