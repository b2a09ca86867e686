//! Replicas of consistency groups: which node keeps them, of when they are, and why they are behind.
//!
//! A complete replica is dropped only when a newer complete one exists, or when no replica is wanted any more and the primary's
//! node is ready.

use super::overtaken;
use super::volumes::{existing_group, note};
use crate::outcome::Reply;
use crate::refusal::Refusal;
use crate::replication::VolumeGroup;
use crate::state::State;
use dray_model::assignment::{CopyReport, ReplicationOutcome};
use dray_model::event::Level as Severity;
use dray_model::ids::NodeName;
use dray_model::{Volume, VolumeCopy, VolumeId};

/// A node is to receive the snapshots of a group from now on.
pub(super) fn begin(state: &mut State, id: &VolumeId, node: &NodeName) -> Result<Reply, Refusal> {
    let group = existing_group(state, id)?;
    let can_hold = state.is_ready(node) && state.node(node).is_some_and(|node| group.fits(node));
    if group.replica_node() == Some(node) || group.first().node == *node || !can_hold {
        return Err(overtaken(format!("volume {id} can be copied to {node}")));
    }
    for volume in group.to_vec() {
        retarget(state, volume, node);
    }
    Ok(Reply::Done)
}

fn retarget(state: &mut State, volume: Volume, node: &NodeName) {
    let (there, elsewhere): (Vec<_>, Vec<_>) = volume.replicas().cloned().partition(|one| one.node == *node);
    let mut retired_replica = None;
    for replica in elsewhere {
        match replica.at_ms {
            Some(_) if retired_replica.is_none() => retired_replica = Some(replica),
            Some(_) | None => state.discard_volume(&replica.node, replica.dir),
        }
    }
    let copy = there.into_iter().next().unwrap_or_else(|| {
        note(state, Severity::Info, &volume.id, "Copying", format!("a second copy is made on {node}"));
        VolumeCopy {
            node: node.clone(),
            dir: volume.dir.copied(unique_entry(state)),
            at_ms: None,
            in_sync: false,
        }
    });
    state.put_volume(Volume { copy: Some(copy), retired_replica, replication_error: None, ..volume });
}

/// A number for the entry that is being applied. A log that was restored from a copy uses its indexes again, in a new generation.
fn unique_entry(state: &State) -> u64 {
    state.identity().generation().saturating_sub(1) * 1_000_000_000 + state.applied()
}

/// Nobody needs a group's replicas any more.
pub(super) fn end(state: &mut State, id: &VolumeId) -> Result<Reply, Refusal> {
    let group = existing_group(state, id)?;
    if group.policy().is_some() || !state.is_ready(&group.first().node) {
        return Err(overtaken(format!("the replica of volume {id} is surplus")));
    }
    for volume in group.to_vec() {
        let volume = discard_replicas(state, volume);
        state.put_volume(volume);
    }
    Ok(Reply::Done)
}

/// Has the nodes remove a volume's replicas. The caller stores or removes the volume that is returned.
pub(super) fn discard_replicas(state: &mut State, volume: Volume) -> Volume {
    volume.replicas().for_each(|replica| state.discard_volume(&replica.node, replica.dir.clone()));
    Volume { copy: None, retired_replica: None, replication_error: None, ..volume }
}

/// A task is placed on a volume, and may write to it: replicas that were in sync begin to lag now.
pub(super) fn open_for_writing(state: &State, volume: Volume) -> Volume {
    let lagging = |replica: VolumeCopy| match replica.in_sync {
        true => VolumeCopy { at_ms: Some(state.clock_ms()), in_sync: false, ..replica },
        false => replica,
    };
    Volume {
        generation: volume.generation + 1,
        copy: volume.copy.map(lagging),
        retired_replica: volume.retired_replica.map(lagging),
        destination: None,
        ..volume
    }
}

/// An idle volume is about to leave its node, so its replica must be compared with it once more. The replica may have been in sync for
/// months, and its node's disk replaced since.
pub(super) fn require_fresh_snapshot(state: &State, volume: Volume) -> Volume {
    Volume { destination: volume.destination.clone(), ..open_for_writing(state, volume) }
}

/// Takes in what a node reports about replicas. An agent repeats its reports in each session.
pub(super) fn news(state: &mut State, node: &NodeName, reports: &[CopyReport]) {
    for CopyReport { dir, outcome } in reports {
        let mut volumes = state.volumes().records().values();
        let found =
            volumes.find_map(|volume| Some((volume, volume.copy.as_ref().filter(|copy| copy.dir == *dir)?)));
        let Some((volume, copy)) = found else { continue };
        match outcome {
            ReplicationOutcome::Stored { at_ms, idle_generation } if copy.node == *node => {
                let in_sync = *idle_generation == Some(volume.generation);
                if in_sync || (copy.at_ms < Some(*at_ms) && !copy.in_sync) {
                    let (volume, copy) =
                        (volume.clone(), VolumeCopy { at_ms: Some(*at_ms), in_sync, ..copy.clone() });
                    store(state, volume, copy);
                }
            }
            ReplicationOutcome::Failed { reason } if volume.node == *node && !copy.in_sync => {
                let volume = volume.clone();
                set_error(state, volume, reason);
            }
            ReplicationOutcome::Stored { .. } | ReplicationOutcome::Failed { .. } => {}
        }
    }
}

/// The replica has a newer snapshot, so a retired one is no longer needed.
fn store(state: &mut State, volume: Volume, copy: VolumeCopy) {
    let node = &copy.node;
    if volume.copy.as_ref().is_some_and(|copy| copy.at_ms.is_none()) {
        note(state, Severity::Info, &volume.id, "Copied", format!("{node} has a second copy"));
    } else if volume.replication_error.is_some() {
        note(
            state,
            Severity::Info,
            &volume.id,
            "ReplicaCaughtUp",
            format!("{node} receives snapshots again"),
        );
    }
    if let Some(retired) = &volume.retired_replica {
        state.discard_volume(&retired.node, retired.dir.clone());
    }
    state.put_volume(Volume { copy: Some(copy), retired_replica: None, replication_error: None, ..volume });
}

/// The planner has found a group's replica missing or behind.
pub(super) fn note_error(state: &mut State, id: &VolumeId, reason: &str) -> Result<Reply, Refusal> {
    for volume in existing_group(state, id)?.to_vec() {
        set_error(state, volume, reason);
    }
    Ok(Reply::Done)
}

/// Records the latest reason. Only the first since the last snapshot makes an event.
fn set_error(state: &mut State, volume: Volume, reason: &str) {
    if volume.replication_error.is_none() {
        let message = match volume.replicas().find(|replica| replica.at_ms.is_some()) {
            Some(replica) => {
                let lag = humantime::format_duration(VolumeGroup::lag(replica, state.clock_ms()));
                format!("the replica on {} is {lag} behind: {reason}", replica.node)
            }
            None => format!("there is no replica yet: {reason}"),
        };
        note(state, Severity::Warning, &volume.id, "ReplicaBehind", message);
    }
    state.put_volume(Volume { replication_error: Some(reason.to_owned()), ..volume });
}
