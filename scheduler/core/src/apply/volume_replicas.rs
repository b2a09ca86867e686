//! Tracks the replicas of each task's volumes: their node, the time of their latest volume
//! snapshot, and why they lag.
//!
//! A complete replica is dropped only when a newer complete replica exists, or when replication is
//! no longer wanted and the primary's node is ready.

use dray_model::assignment::{ReplicaReport, ReplicationOutcome};
use dray_model::ids::NodeName;
use dray_model::{Node, Volume, VolumeDir, VolumeId, VolumeReplica};

use super::stale_assumption;
use super::volume_bases::{self, give_up_copy};
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use crate::volume_replication::VolumeGroup;

/// Starts replicating the volume `id` and the other volumes of its task to `node`.
pub(super) fn start(state: &mut State, id: &VolumeId, node: &NodeName) -> OpResult {
    let group = existing_group(state, id)?;
    let can_hold =
        state.is_ready(node) && state.node(node).is_some_and(|node| group.fits_disk_of(node));
    let is_already_there = group.replica_node() == Some(node) || group.first().node == *node;
    // The planner has checked both, so a failure means that the state has changed since. The
    // message states the assumption that no longer holds.
    if is_already_there || !can_hold {
        return Err(stale_assumption(format!("volume {id} can be replicated to {node}")));
    }

    let task_could_start = group.task_could_run_on(state.require_node(node)?);
    for volume in group.to_vec() {
        retarget(state, volume, node);
    }

    if !task_could_start {
        let message = format!(
            "the task couldn't start on {node}, so it can't fail over; the replica moves once a \
             suitable node is schedulable"
        );
        state.warn(id, "ReplicaMisplaced", message);
    }

    Ok(Reply::Done)
}

/// Makes `node` the place of a volume's replica, reusing a copy that is already there. One complete
/// replica on another node is kept as the retired replica, until the new one is complete too.
fn retarget(state: &mut State, mut volume: Volume, node: &NodeName) {
    let (on_target, elsewhere): (Vec<_>, Vec<_>) =
        volume.replicas().cloned().partition(|replica| replica.node == *node);
    let mut retired_replica = None;
    for replica in elsewhere {
        let is_complete = replica.at_ms.is_some();
        if is_complete && retired_replica.is_none() {
            retired_replica = Some(replica);
        } else {
            // This copy is no longer a replica. It is deleted, unless the volume may soon move to
            // its node, where it would shorten the transfer.
            give_up_copy(state, &mut volume, replica.node, replica.dir);
        }
    }

    let new_replica = match on_target.into_iter().next() {
        Some(existing) => existing,
        None => {
            state.info(&volume.id, "Replicating", format!("creating a replica on {node}"));
            // An outdated copy on that node (a base) is reused, so that less has to be sent.
            let dir = volume_bases::take(&mut volume, node)
                .unwrap_or_else(|| volume.dir.for_replica(unique_log_entry_number(state)));
            VolumeReplica { node: node.clone(), dir, at_ms: None, in_sync: false }
        }
    };

    state.put_volume(Volume {
        replica: Some(new_replica),
        retired_replica,
        replication_error: None,
        ..volume
    });
}

/// A unique number for the Raft log entry being applied. It combines the entry's index with the
/// log's generation, because a log restored from backup reuses indexes.
fn unique_log_entry_number(state: &State) -> u64 {
    state.identity().generation().saturating_sub(1) * 1_000_000_000 + state.applied()
}

/// Removes the replicas of a task's volumes once they no longer need replication.
pub(super) fn stop(state: &mut State, id: &VolumeId) -> OpResult {
    let group = existing_group(state, id)?;
    if group.policy().is_some() || !state.is_ready(&group.first().node) {
        return Err(stale_assumption(format!("the replica of volume {id} is not needed")));
    }

    for volume in group.to_vec() {
        let volume = release_replicas(state, volume);
        state.put_volume(volume);
    }

    Ok(Reply::Done)
}

/// Gives up a volume's replicas. The caller must store or remove the returned volume.
pub(super) fn release_replicas(state: &mut State, mut volume: Volume) -> Volume {
    for replica in [volume.replica.take(), volume.retired_replica.take()].into_iter().flatten() {
        give_up_copy(state, &mut volume, replica.node, replica.dir);
    }
    Volume { replication_error: None, ..volume }
}

/// Marks a volume as writable by a newly placed task. Replicas that were in sync start to lag now.
pub(super) fn open_for_writing(state: &State, mut volume: Volume) -> Volume {
    for replica in volume.replica.iter_mut().chain(&mut volume.retired_replica) {
        if replica.in_sync {
            replica.in_sync = false;
            replica.at_ms = Some(state.clock_ms());
        }
    }

    volume.generation += 1;
    volume.destination = None;
    volume
}

/// Forces another sync of an unused volume's replica before the volume moves to the replica's node.
/// The replica may have been marked in sync for months, and its node's disk may have been replaced
/// since.
pub(super) fn with_replica_resync_due(state: &State, volume: Volume) -> Volume {
    Volume { destination: volume.destination.clone(), ..open_for_writing(state, volume) }
}

/// Applies a node's reports about volume replicas. Agents repeat these reports each time they
/// reconnect to the leader.
pub(super) fn apply_reports(state: &mut State, node: &NodeName, reports: &[ReplicaReport]) {
    for ReplicaReport { dir, outcome } in reports {
        if *outcome == ReplicationOutcome::Missing {
            mark_missing(state, node, dir);
            continue;
        }

        let Some((volume, replica)) = find_replica(state, dir) else { continue };

        // Only the replica's node may report a stored snapshot, and only the volume's node a
        // failure.
        match outcome {
            ReplicationOutcome::Stored { at_ms, idle_generation } if replica.node == *node => {
                // The replica has every write if the volume was idle during the snapshot, and no
                // task has been placed with it since, which would have raised its generation.
                let in_sync = *idle_generation == Some(volume.generation);
                // A repeated report must not take the replica out of sync, or back to an older
                // snapshot.
                let is_newer =
                    !replica.in_sync && replica.at_ms.is_none_or(|known_ms| known_ms < *at_ms);
                if in_sync || is_newer {
                    let volume = volume.clone();
                    let replica = VolumeReplica { at_ms: Some(*at_ms), in_sync, ..replica.clone() };
                    record_snapshot(state, volume, replica);
                }
            }
            // A replica that is in sync lacks nothing, so a failure to update it is ignored.
            ReplicationOutcome::Failed { reason } if volume.node == *node && !replica.in_sync => {
                let volume = volume.clone();
                record_replication_error(state, volume, reason);
            }
            ReplicationOutcome::Stored { .. }
            | ReplicationOutcome::Failed { .. }
            | ReplicationOutcome::Missing => {}
        }
    }
}

/// Finds the current replica that is stored in `dir`, and its volume.
fn find_replica<'a>(state: &'a State, dir: &VolumeDir) -> Option<(&'a Volume, &'a VolumeReplica)> {
    for volume in state.volumes().records().values() {
        if let Some(replica) = &volume.replica
            && replica.dir == *dir
        {
            return Some((volume, replica));
        }
    }
    None
}

/// Forgets the snapshot of a replica that its node can't find. Its directory isn't discarded,
/// because the disk may only be unmounted.
fn mark_missing(state: &mut State, node: &NodeName, dir: &VolumeDir) {
    let Some(mut volume) = replaceable(state, node, dir).cloned() else { return };

    for replica in volume.replica.iter_mut().chain(&mut volume.retired_replica) {
        if replica.dir == *dir {
            replica.at_ms = None;
            replica.in_sync = false;
        }
    }
    let volume = with_replica_resync_due(state, volume);

    state.warn(
        &volume.id,
        "ReplicaMissing",
        format!("the replica is no longer on the disk of {node}"),
    );
    state.put_volume(volume);
}

/// Returns the volume of a complete replica, if that can be made again. While the volume's own node
/// is away, the replica may be the only copy, on a disk that has yet to be mounted.
fn replaceable<'a>(state: &'a State, node: &NodeName, dir: &VolumeDir) -> Option<&'a Volume> {
    let is_it =
        |copy: &VolumeReplica| copy.dir == *dir && copy.node == *node && copy.at_ms.is_some();
    let volume = state.volumes().records().values().find(|volume| volume.replicas().any(is_it))?;

    state.node(&volume.node).is_some_and(Node::is_responsive).then_some(volume)
}

/// Agents keep repeating that a replica is missing.
pub(super) fn is_redundant(state: &State, node: &NodeName, report: &ReplicaReport) -> bool {
    report.outcome == ReplicationOutcome::Missing && replaceable(state, node, &report.dir).is_none()
}

/// Records that a volume replica has received a newer snapshot, and gives up the older (retired)
/// replica that it supersedes.
fn record_snapshot(state: &mut State, mut volume: Volume, copy: VolumeReplica) {
    let node = &copy.node;
    if volume.replica.as_ref().is_some_and(|copy| copy.at_ms.is_none()) {
        state.info(&volume.id, "Replicated", format!("the replica on {node} is complete"));
    } else if volume.replication_error.is_some() {
        state.info(&volume.id, "ReplicaCaughtUp", format!("replication to {node} has resumed"));
    }

    if let Some(retired) = volume.retired_replica.take() {
        volume_bases::keep_superseded(state, &mut volume, retired.node, retired.dir);
    }

    let replica = Some(copy);
    state.put_volume(Volume { replica, replication_error: None, ..volume });
}

/// Records the planner's reason why the replicas of a task's volumes are missing or lagging.
pub(super) fn record_error(state: &mut State, id: &VolumeId, reason: &str) -> OpResult {
    for volume in existing_group(state, id)?.to_vec() {
        record_replication_error(state, volume, reason);
    }
    Ok(Reply::Done)
}

/// Stores a volume's latest replication error. Only the first error since the last replicated
/// snapshot emits an event.
fn record_replication_error(state: &mut State, volume: Volume, reason: &str) {
    if volume.replication_error.is_none() {
        let message = match volume.replicas().find(|replica| replica.at_ms.is_some()) {
            Some(replica) => {
                let lag = humantime::format_duration(VolumeGroup::lag(replica, state.clock_ms()));
                format!("the replica on {} is up to {lag} behind: {reason}", replica.node)
            }
            None => format!("the volume has no replica yet: {reason}"),
        };
        state.warn(&volume.id, "ReplicaBehind", message);
    }
    state.put_volume(Volume { replication_error: Some(reason.to_owned()), ..volume });
}

pub(super) fn existing_group<'a>(
    state: &'a State,
    id: &VolumeId,
) -> Result<VolumeGroup<'a>, Refusal> {
    Ok(VolumeGroup::of(state, state.require_volume(id)?))
}
