//! Nodes go for good.
//!
//! Only a user can know that a machine won't come back. Until then its tasks may have to wait for it, and it counts among
//! the nodes of which the leader has to hear half before it declares any other one lost.

use super::nodes::{existing, note};
use super::{checkpoints, daemons, images, report, volumes};
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::event::Level;
use dray_model::ids::{NodeName, TaskId};
use dray_model::{Liveness, Volume, VolumeId};

/// Notes that a machine is off for good. The planner does the rest.
pub(super) fn delete(state: &mut State, name: &NodeName, force: bool) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if !force && node.liveness == Liveness::Ready {
        return Err(Refusal::NodeReady { node: name.clone() });
    }
    // Whoever has second copies goes on from them.
    let loses_something = |id: &TaskId| {
        let counts = state.task(id).is_some_and(|task| !state.is_seated(task) && !state.is_done(task));
        counts && !state.has_heir(id)
    };
    let tasks: Vec<TaskId> = waiting(state, name).into_iter().filter(loses_something).collect();
    if !force && !tasks.is_empty() {
        return Err(Refusal::NodeAwaited { node: name.clone(), tasks });
    }
    let is_copied = |volume: &Volume| !volume.id.is_left_behind() && state.has_heir(&volume.id.task);
    let there = state.volumes().on_node(name).filter(|volume| !is_copied(volume));
    let volumes: Vec<VolumeId> = there.map(|volume| volume.id.clone()).collect();
    if !force && !volumes.is_empty() {
        return Err(Refusal::NodeHasVolumes { node: name.clone(), volumes });
    }
    if !node.deleting {
        state.edit_node(name, |node| {
            node.cordoned = true;
            node.deleting = true;
        });
        daemons::seat_all(state);
        note(state, Level::Info, name, "Deleting", "its machine is off for good".into());
    }
    Ok(Reply::Done)
}

/// Its tasks that nobody else may run as long as it may come back.
fn waiting(state: &State, name: &NodeName) -> Vec<TaskId> {
    state.tasks_on(name).filter(|task| !state.is_vacant(task)).map(|task| task.id.clone()).collect()
}

/// Forgets a node: its tasks may start elsewhere, and what it had is gone.
pub(super) fn remove(state: &mut State, name: &NodeName) -> Result<Reply, Refusal> {
    let node = existing(state, name)?;
    if !state.has_left(&node) {
        return Err(Refusal::Overtaken { what: format!("{name} is deleted and lost") });
    }
    for task in waiting(state, name) {
        state.grants_mut().release(&task);
    }
    report::forget_node(state, name);
    images::forget_holder(state, name);
    checkpoints::forget_holder(state, &node);
    volumes::forget_node(state, name);
    state.remove_node(&node);
    daemons::seat_all(state);
    note(state, Level::Info, name, "Deleted", "a machine of that name would be a new node".into());
    Ok(Reply::Done)
}
