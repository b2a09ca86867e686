//! Pauses and unpauses tasks.
//!
//! A pause never overlaps with a migration or a checkpoint, which freeze and thaw the task
//! themselves: whichever comes second is refused. A pause ends automatically when the task stops or
//! restarts ([`Task::keeps_pause_of`]).

use dray_model::ids::TaskId;
use dray_model::{Task, TaskPhase};

use crate::outcome::OpResult;
use crate::outcome::Reply;
use crate::place::checkpointing::check_task;
use crate::refusal::Refusal;
use crate::state::State;

pub(super) fn set(state: &mut State, id: &TaskId, paused: bool) -> OpResult {
    let task = state.require_task(id)?;
    if task.paused == paused {
        return Ok(Reply::Done);
    }
    if paused {
        check(state, task)?;
    }

    state.edit_task(id, |task| task.paused = paused);
    let reason = if paused { "Paused" } else { "Unpaused" };
    state.info(id, reason, "requested by a user");

    Ok(Reply::Done)
}

fn check(state: &State, task: &Task) -> Result<(), Refusal> {
    if task.observed.phase != TaskPhase::Running {
        return Err(Refusal::NothingToPause { task: task.id.clone(), phase: task.observed.phase });
    }
    check_task(state, task).map(drop)
}
