//! Bases: the copies of a volume that are neither its primary nor a replica ([`VolumeBase`]).
//!
//! ```text
//! migration to a node without a copy -> in use --commit--> primary
//!                                        ^  | abort
//!                              migration |  v
//!       copy on a drained node --------> unused --> new replica, or discarded
//! ```
//!
//! While a migration is undecided, its target has exactly one copy of each volume, in the same
//! directory.

use dray_model::volume::VolumeBase;
use dray_model::{Migration, MigrationPhase, NodeName, Volume, VolumeDir, VolumeId};

use super::stale_assumption;
use crate::outcome::{OpResult, Reply};
use crate::state::State;

/// Makes sure that a migration's target has a copy of each volume, and reserves its disk capacity.
pub(super) fn claim(state: &mut State, migration: &Migration) {
    let target = &migration.target;
    for mut volume in state.carried_volumes(&migration.task).cloned().collect::<Vec<_>>() {
        if volume.replicas().all(|replica| replica.node != *target) {
            let dir =
                take(&mut volume, target).unwrap_or_else(|| volume.dir.for_migration(migration.id));
            volume.bases.push(VolumeBase { node: target.clone(), dir, unused_since_ms: None });
            state.put_volume(volume);
        }
    }
}

/// Keeps what an aborted migration has sent, for the next attempt.
pub(super) fn keep_received_copies(state: &mut State, migration: &Migration) {
    let target = &migration.target;
    let has_started =
        migration.history.iter().any(|entered| entered.phase == MigrationPhase::Reserved);
    for mut volume in state.volumes().of_slot(&migration.task).cloned().collect::<Vec<_>>() {
        let Some(dir) = take(&mut volume, target) else { continue };
        if has_started || dir != volume.dir.for_migration(migration.id) {
            volume.bases.push(VolumeBase {
                node: target.clone(),
                dir,
                unused_since_ms: Some(state.clock_ms()),
            });
        }
        state.put_volume(volume);
    }
}

/// Gives up a former primary or replica. It stays as a base if the volume is on its way to that
/// node, or may return after a drain.
pub(super) fn give_up_copy(state: &mut State, volume: &mut Volume, node: NodeName, dir: VolumeDir) {
    let is_drained = state.node(&node).is_some_and(|node| node.draining);
    keep_as_base_or_discard(state, volume, node, dir, is_drained);
}

/// Gives up a replica whose replacement is complete. That may have taken longer than its node's
/// drain and reboot.
pub(super) fn keep_superseded(
    state: &mut State,
    volume: &mut Volume,
    node: NodeName,
    dir: VolumeDir,
) {
    let may_return = state.node(&node).is_some_and(|node| node.draining || node.is_ready());
    keep_as_base_or_discard(state, volume, node, dir, may_return);
}

/// Turns the copy of a volume in `dir` on `node` into a base, or else discards it. It is kept if
/// the volume is migrating to that node, or `may_return` there. A detached volume has no task to
/// migrate with, so its copy is always discarded.
fn keep_as_base_or_discard(
    state: &mut State,
    volume: &mut Volume,
    node: NodeName,
    dir: VolumeDir,
    may_return: bool,
) {
    let migration = state.task(&volume.id.task).and_then(|task| state.migration(task.migration?));
    let is_target =
        migration.is_some_and(|migration| migration.is_undecided() && migration.target == node);

    let is_kept = (is_target || may_return) && !volume.id.is_detached();
    if !is_kept {
        state.discard_volume(&node, dir);
        return;
    }

    // A migration's target uses the base at once.
    let unused_since_ms = if is_target { None } else { Some(state.clock_ms()) };
    volume.bases.push(VolumeBase { node, dir, unused_since_ms });
}

/// Removes the base on `node` from a volume's record, for another use of its directory.
pub(super) fn take(volume: &mut Volume, node: &NodeName) -> Option<VolumeDir> {
    let index = volume.bases.iter().position(|base| base.node == *node)?;
    Some(volume.bases.remove(index).dir)
}

pub(super) fn discard(state: &mut State, id: &VolumeId, node: &NodeName) -> OpResult {
    let mut volume = state.require_volume(id)?.clone();
    let is_unused = volume.base_on(node).is_some_and(|base| base.unused_since_ms.is_some());
    let dir = match take(&mut volume, node) {
        Some(dir) if is_unused => dir,
        Some(_) | None => {
            return Err(stale_assumption(format!("volume {id} has an unused base on {node}")));
        }
    };

    state.discard_volume(node, dir);
    state.put_volume(volume);
    Ok(Reply::Done)
}

pub(super) fn discard_all(state: &mut State, mut volume: Volume) -> Volume {
    for base in std::mem::take(&mut volume.bases) {
        state.discard_volume(&base.node, base.dir);
    }
    volume
}
