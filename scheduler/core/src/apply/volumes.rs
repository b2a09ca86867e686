//! What becomes of volumes. They come with the first task that wants them, go wherever their task goes, and are removed only
//! when a user says so.
//!
//! ```text
//! placed -> (volume is made) -> moved with its task -> ... -> deleted by a user
//!                   |
//!                   '-> left behind: its slot goes on elsewhere without it; it is kept under another name
//! ```

use super::copies::{drop_copy, go_on};
use super::growth::grow;
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::state::State;
use dray_model::event::Level as Severity;
use dray_model::ids::{Epoch, NodeName, TaskId, WorkloadName};
use dray_model::spec::Template;
use dray_model::task::Desired;
use dray_model::{Migration, Task, TaskPhase, Volume, VolumeDir, VolumeId};

/// A task gets a node: its volumes are there, or are made there. If the task begins `anew` (from a checkpoint), or on another
/// node because its own is lost, it leaves the volumes behind that it had.
pub(super) fn place(
    state: &mut State,
    task: &TaskId,
    template: &Template,
    (node, epoch): (&NodeName, Epoch),
    anew: bool,
) {
    if !template.has_volumes() {
        return;
    }
    let old = state.volumes().of_slot(task).filter(|volume| anew || volume.node != *node);
    for volume in old.cloned().collect::<Vec<_>>() {
        begin_anew(state, volume);
    }
    make_missing(state, task, template, node, epoch);
}

/// Notes the volumes that a template wants and the slot doesn't have yet, and lets those grow that are to be larger.
fn make_missing(state: &mut State, task: &TaskId, template: &Template, node: &NodeName, epoch: Epoch) {
    for wanted in template.containers.iter().flat_map(|container| &container.volumes) {
        let id = VolumeId { task: task.clone(), name: wanted.name.clone() };
        match state.volume(&id).cloned() {
            Some(volume) => grow(state, volume, wanted.size.0),
            None => {
                let created_ms = state.clock_ms();
                let dir = VolumeDir::new(&id, created_ms, epoch);
                let (node, size_bytes) = (node.clone(), wanted.size.0);
                state.put_volume(Volume { id, node, dir, size_bytes, created_ms, used: false, copy: None });
            }
        }
    }
}

/// A slot goes on without what a volume had.
pub(super) fn begin_anew(state: &mut State, volume: Volume) {
    let Volume { id, node, .. } = volume.clone();
    if let Some(kept) = leave_behind(state, volume) {
        let message =
            format!("{} of {} begins anew; what it had is kept on {node} as volume {kept}", id.name, id.task);
        note(state, Severity::Warning, &id, "LeftBehind", message);
    }
}

/// Keeps a volume under the next free name, on its node only. Returns that name.
pub(super) fn leave_behind(state: &mut State, volume: Volume) -> Option<VolumeId> {
    let volume = drop_copy(state, volume);
    let id = (1..).map(|number| volume.id.left_behind(number)).find(|id| state.volume(id).is_none())?;
    state.remove_volume(&volume.id);
    state.put_volume(Volume { id: id.clone(), ..volume });
    Some(id)
}

/// The log gives a task to a migration's target: the volumes are there now, and the source's copies are out of date.
pub(super) fn commit(state: &mut State, migration: &Migration) {
    for volume in state.carried_volumes(&migration.task).cloned().collect::<Vec<_>>() {
        let dir = volume.dir.moved(migration.id);
        state.discard_volume(&volume.node, volume.dir.clone());
        let has_copy = volume.copy.as_ref().is_some_and(|copy| copy.node == migration.target);
        let volume = if has_copy { drop_copy(state, volume) } else { volume };
        state.put_volume(Volume { node: migration.target.clone(), dir, ..volume });
    }
}

/// A migration is called off that had begun: what the target has got of the volumes is of no use.
pub(super) fn abort(state: &mut State, migration: &Migration) {
    let carried = state.carried_volumes(&migration.task);
    for dir in carried.map(|volume| volume.dir.moved(migration.id)).collect::<Vec<_>>() {
        state.discard_volume(&migration.target, dir);
    }
}

/// A node says where its task stands: from the first start on there is something in its volumes.
pub(super) fn observe(state: &mut State, task: &TaskId) {
    if state.task(task).is_some_and(has_run) {
        mark_used(state, task);
    }
}

fn has_run(task: &Task) -> bool {
    match task.observed.phase {
        // While a task is being stopped this may be out of date.
        TaskPhase::Running | TaskPhase::BackOff | TaskPhase::Exited => task.desired == Desired::Run,
        // A task that is being stopped, or whose node is lost, has run only if its node said so before.
        TaskPhase::Pending
        | TaskPhase::Preparing
        | TaskPhase::Stopping
        | TaskPhase::Failed
        | TaskPhase::Stopped
        | TaskPhase::Unknown => false,
    }
}

fn mark_used(state: &mut State, task: &TaskId) {
    let new = state.volumes().of_slot(task).filter(|volume| !volume.used);
    for volume in new.cloned().collect::<Vec<_>>() {
        state.put_volume(Volume { used: true, ..volume });
    }
}

/// Nodes have removed what they were told to.
pub(super) fn discarded(state: &mut State, node: &NodeName, dirs: &[VolumeDir]) {
    dirs.iter().for_each(|dir| state.volume_discarded(node, dir));
}

/// A user gives up what is in a volume.
pub(super) fn delete(state: &mut State, id: &VolumeId) -> Result<Reply, Refusal> {
    let unknown = || Refusal::UnknownVolume { id: id.clone() };
    let volume = state.volume(id).cloned().ok_or_else(unknown)?;
    if let Some(task) = state.user_of_volume(&volume) {
        return Err(Refusal::VolumeInUse { id: id.clone(), task: task.clone() });
    }
    remove(state, volume);
    Ok(Reply::Done)
}

fn remove(state: &mut State, volume: Volume) {
    let volume = drop_copy(state, volume);
    state.discard_volume(&volume.node, volume.dir.clone());
    state.remove_volume(&volume.id);
    note(
        state,
        Severity::Info,
        &volume.id,
        "Deleted",
        format!("its contents on {} are removed", volume.node),
    );
}

/// A workload is gone, and a user has said that its volumes go with it.
pub(super) fn delete_of(state: &mut State, workload: &WorkloadName) {
    let theirs = state.volumes().records().values().filter(|volume| volume.id.task.workload == *workload);
    for volume in theirs.cloned().collect::<Vec<_>>() {
        remove(state, volume);
    }
}

/// A node has left the cluster. What it had is kept in mind, in case its disk turns up again; the slots go on without it, from
/// second copies if there are any.
pub(super) fn forget_node(state: &mut State, node: &NodeName) {
    state.forget_discarded_volumes(node);
    let there = state.volumes().on_node(node).filter(|volume| !volume.id.is_left_behind());
    for volume in there.cloned().collect::<Vec<_>>() {
        // It may have run on without the cluster until its machine was switched off.
        go_on(state, volume, state.clock_ms());
    }
    let copied = |volume: &&Volume| volume.copy.as_ref().is_some_and(|copy| copy.node == *node);
    let copied = state.volumes().records().values().filter(copied);
    for volume in copied.cloned().collect::<Vec<_>>() {
        drop_copy(state, volume);
    }
}

/// A user's import has reached a node. If the slot has such a volume already, or others elsewhere, the new one waits under the next
/// free number until a user attaches it.
pub(super) fn import(
    state: &mut State,
    id: &VolumeId,
    node: &NodeName,
    dir: &VolumeDir,
    size_bytes: u64,
) -> Result<Reply, Refusal> {
    state.node(node).ok_or_else(|| Refusal::UnknownNode { node: node.clone() })?;
    if state.volumes().records().values().any(|known| known.dir == *dir) {
        // A scheduler that got no answer has asked again.
        return Ok(Reply::Done);
    }
    let fits = state.volumes().of_slot(&id.task).all(|other| other.node == *node);
    let has_task = state.task(&id.task).is_some_and(|task| task.node.is_some());
    let is_free = state.volume(id).is_none() && (id.is_left_behind() || (fits && !has_task));
    let next = || (1..).map(|number| id.left_behind(number)).find(|other| state.volume(other).is_none());
    let id = if is_free { id.clone() } else { next().unwrap_or_else(|| id.clone()) };
    let (node, dir, created_ms) = (node.clone(), dir.clone(), state.clock_ms());
    note(state, Severity::Info, &id, "Imported", format!("it is on {node}"));
    state.put_volume(Volume { id, node, dir, size_bytes, created_ms, used: true, copy: None });
    Ok(Reply::Done)
}

/// Gives a slot another volume, for instance one that it had left behind. The two change names.
pub(super) fn attach(state: &mut State, id: &VolumeId, to: &VolumeId) -> Result<Reply, Refusal> {
    let unknown = || Refusal::UnknownVolume { id: id.clone() };
    let volume = state.volume(id).cloned().ok_or_else(unknown)?;
    let present = state.volume(to).cloned();
    for used in present.iter().chain([&volume]) {
        if let Some(task) = state.user_of_volume(used) {
            return Err(Refusal::VolumeInUse { id: used.id.clone(), task: task.clone() });
        }
    }
    if id == to || to.is_left_behind() {
        return Err(Refusal::NoSlot { id: to.clone() });
    }
    check_together(state, &volume, to)?;
    state.remove_volume(id);
    if let Some(present) = present {
        state.remove_volume(to);
        state.put_volume(Volume { id: id.clone(), ..present });
    }
    note(state, Severity::Info, to, "Attached", format!("it was {id} before"));
    state.put_volume(Volume { id: to.clone(), ..volume });
    Ok(Reply::Done)
}

/// Refuses a volume for a slot that has others on another node.
fn check_together(state: &State, volume: &Volume, to: &VolumeId) -> Result<(), Refusal> {
    let mut others =
        state.volumes().of_slot(&to.task).filter(|other| other.id != *to && other.id != volume.id);
    match others.find(|other| other.node != volume.node) {
        None => Ok(()),
        Some(other) => Err(Refusal::VolumesApart {
            id: volume.id.clone(),
            node: volume.node.clone(),
            other: other.id.clone().into(),
            there: other.node.clone(),
        }),
    }
}

pub(super) fn note(state: &mut State, level: Severity, id: &VolumeId, reason: &str, message: String) {
    state.event(level, format!("volume/{id}"), reason, message);
}
