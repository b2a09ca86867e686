//! Promotes a volume replica to primary, when the primary's node is lost or when a task's unused
//! volumes must leave their node.
//!
//! A task's volumes form a *group*: they are all on one node, and move together. They belong to the
//! task's name, its *slot*, and so outlive the task. A *detached* volume has been renamed, so that
//! its data is kept but no task uses it.

use std::time::Duration;

use dray_model::ids::{NodeName, TaskId};
use dray_model::{DesiredState, Migration, Node, TaskPhase, Volume, VolumeId, VolumeReplica};

use super::abort::abort_of_task;
use super::daemons::displaced_from;
use super::stale_assumption;
use super::volume_bases::{self, give_up_copy};
use super::volume_replicas::{existing_group, release_replicas, with_replica_resync_due};
use super::volumes::{detach, detach_with_warning, put_without_replicas};
use crate::outcome::{OpResult, Reply};
use crate::refusal::Refusal;
use crate::state::State;
use crate::volume_replication::{FailoverBlocker, VolumeGroup, counterpart};

/// Fails a task's volumes over to their replicas automatically, because the node with the primary
/// copies is lost.
pub(super) fn fail_over(state: &mut State, task: &TaskId) -> OpResult {
    if !state.can_fail_over(task) {
        return Err(stale_assumption(format!("{task} can fail over to its volume replicas")));
    }
    force(state, task)
}

/// Fails a task's volumes over to their replicas regardless of replication lag.
pub(super) fn force(state: &mut State, task: &TaskId) -> OpResult {
    let refuse = |why: String| Refusal::NoFailover { task: task.clone(), why };
    let group = VolumeGroup::of_slot(state, task)
        .ok_or_else(|| refuse("the task has no volumes".into()))?;
    let replica = group
        .complete_replica()
        .ok_or_else(|| refuse(FailoverBlocker::NoCompleteReplica.to_string()))?;
    if !state.is_ready(&replica.node) {
        return Err(refuse(FailoverBlocker::ReplicaLost(replica.node.clone()).to_string()));
    }

    let primary = state.require_node(&group.first().node)?;
    check_task_cannot_write(state, task, primary).map_err(refuse)?;

    // The time of the last write tells the user how much data the failover loses. Unless its node
    // is lost and its lease has expired, the task may have written until now.
    let now_ms = state.clock_ms();
    let last_write_ms = group.lost_primary_writes_until_ms().unwrap_or(now_ms).min(now_ms);

    // A task without a lease normally waits for its lost node, which may still run it. If an
    // operator has declared the machine off, release the task so that it can be placed elsewhere.
    if primary.off {
        state.epoch_grants_mut().release(task);
    }

    // If the node comes back before the task is rescheduled, the task must not resume there on the
    // detached volumes.
    if state.task(task).is_some_and(|task| task.node.is_some() && !state.has_exited(task)) {
        state.edit_task(task, |task| task.desired = DesiredState::Stop);
    }

    promote_replicas_or_detach(state, task, last_write_ms);
    Ok(Reply::Done)
}

/// Checks that a task can no longer write to its volumes on `primary`. The error tells the user
/// what to do.
fn check_task_cannot_write(state: &State, id: &TaskId, primary: &Node) -> Result<(), String> {
    // Nothing can write if the task doesn't exist, or is vacant: no node has the right to run it.
    let Some(task) = state.task(id).filter(|task| !state.is_vacant(task)) else { return Ok(()) };
    let name = &primary.name;
    let is_down =
        matches!(task.observed.phase, TaskPhase::Failed | TaskPhase::BackOff | TaskPhase::Exited);
    // `is_down` comes from the node's last report, which may be outdated if the node is silent
    // (misses heartbeats). For a lost node, an operator must have declared the machine off.
    let has_ended = if primary.is_ready() { is_down && !primary.silent } else { primary.off };

    // A task is fenced while it has an undecided migration, whose target may yet run it.
    if has_ended && !state.is_fenced(task) {
        Ok(())
    } else if primary.is_responsive() {
        Err(format!(
            "the task is running on {name}; to move it with its data, run `clusterctl migrate \
             {id:#}`"
        ))
    } else {
        Err(format!(
            "the task may still be running on {name}; if that machine is off, run `clusterctl \
             node off {name}`"
        ))
    }
}

/// Detaches the volumes of a deleted node from their tasks. The volume records are kept in case the
/// disk turns up again. The tasks fail over to volume replicas if there are any.
pub(super) fn forget_node(state: &mut State, node: &NodeName) {
    state.forget_discarded_volumes(node);

    let groups: Vec<_> = VolumeGroup::on_node(state, node).map(|group| group.to_vec()).collect();
    for volumes in groups {
        // The volumes of a group belong to the same task, so the first stands for all.
        let first = &volumes[0].id;
        if first.is_detached() {
            put_without_replicas(state, volumes);
        } else {
            // The task may have kept writing, cut off from the cluster, until the machine was shut
            // down.
            promote_replicas_or_detach(state, &first.task, state.clock_ms());
        }
    }

    forget_copies_on(state, node);
}

/// Removes a node from the records of the volumes that have a copy on it, or are due to move to it.
fn forget_copies_on(state: &mut State, node: &NodeName) {
    let referring_to_node: Vec<Volume> = state
        .volumes()
        .records()
        .values()
        .filter(|volume| {
            volume.copy_on(node).is_some() || volume.destination.as_ref() == Some(node)
        })
        .cloned()
        .collect();
    for mut volume in referring_to_node {
        forget_copy(&mut volume, node);
        volume.destination.take_if(|destination| destination == node);
        state.put_volume(volume);
    }
}

/// Recovers a task's volumes after their node is lost: promotes their replicas to primary if these
/// are complete, and otherwise recreates all the volumes empty. The lost node's volumes are kept in
/// case it comes back. `last_write_ms` is the latest time at which the task may have written.
fn promote_replicas_or_detach(state: &mut State, slot: &TaskId, last_write_ms: u64) {
    // Abort any migration of the task, because it may be writing to the replica that is promoted.
    if let Some(task) = state.task(slot).cloned() {
        abort_of_task(state, &task, "the task's volumes are failing over");
    }

    let Some(group) = VolumeGroup::of_slot(state, slot) else { return };
    let mut volumes = group.to_vec();
    let lost_node = group.first().node.clone();
    let Some(replica) = group.complete_replica().cloned() else {
        // The task gets empty volumes when it is placed again.
        detach_with_warning(state, volumes);
        return;
    };

    let displaced_from = displaced_from(state, &group);
    let data_loss = describe_data_loss(&replica, last_write_ms);
    let new_primaries: Vec<Volume> =
        volumes.iter().filter_map(|volume| promoted(volume, &replica)).collect();

    // Detach the old records, which frees their names for the new primaries. Detaching gives up a
    // record's replicas, so first remove from it the copy that has become the primary.
    for volume in &mut volumes {
        forget_copy(volume, &replica.node);
    }
    let detached_ids = detach(state, volumes);

    for (volume, detached_id) in new_primaries.into_iter().zip(detached_ids) {
        let message = format!(
            "failed over to the replica on {}: {data_loss}; the data on {lost_node} is kept as \
             volume {detached_id}",
            volume.node
        );
        state.warn(&volume.id, "FailedOver", message);
        let displaced_from = displaced_from.clone();
        state.put_volume(Volume { created_ms: state.clock_ms(), displaced_from, ..volume });
    }
}

fn describe_data_loss(replica: &VolumeReplica, last_write_ms: u64) -> String {
    if replica.in_sync {
        return "no writes were lost".to_owned();
    }

    let lag = humantime::format_duration(VolumeGroup::lag(replica, last_write_ms));
    let taken = std::time::UNIX_EPOCH + Duration::from_millis(replica.at_ms.unwrap_or_default());
    let taken = humantime::format_rfc3339_seconds(taken);
    format!("its snapshot is from {taken}, so at most the last {lag} of writes are missing")
}

/// Returns the volume's record after a failover: its replica that corresponds to `complete` becomes
/// the primary, and it has no replicas.
fn promoted(volume: &Volume, complete: &VolumeReplica) -> Option<Volume> {
    let VolumeReplica { node, dir, .. } = counterpart(volume, complete)?.clone();
    let replica = None;
    let retired_replica = None;
    let replication_error = None;
    let destination = None;

    Some(Volume {
        node,
        dir,
        replica,
        retired_replica,
        replication_error,
        destination,
        bases: Vec::new(),
        ..volume.clone()
    })
}

/// Completes moving a task's volumes to another node while no task uses them, by promoting their
/// in-sync replicas there.
pub(super) fn promote(state: &mut State, id: &VolumeId) -> OpResult {
    let group = existing_group(state, id)?;
    let is_replica_ready =
        group.is_in_sync() && group.replica_node().is_some_and(|node| state.is_ready(node));
    // The state may have changed since the leader planned this command, so check it again.
    if !is_replica_ready || !group.is_idle() || !group.must_leave() {
        return Err(stale_assumption(format!("volume {id} is ready to leave its node")));
    }

    // If the workload asks for replicas, the old primary becomes the replica, and is in sync.
    // Otherwise the replica existed only for this move, and the old primary is given up.
    let wants_replicas = group.policy().is_some();
    let displaced_from =
        if group.destination().is_none() { displaced_from(state, &group) } else { None };
    for mut volume in group.to_vec() {
        let Some(replica) = volume.replica.take() else { continue };
        state.info(&volume.id, "Migrated", format!("from {} to {}", volume.node, replica.node));

        let volume = if wants_replicas {
            let in_sync = true;
            demote_primary(state, volume, in_sync)
        } else {
            release_all_copies(state, volume)
        };
        state.put_volume(Volume {
            node: replica.node,
            dir: replica.dir,
            destination: None,
            displaced_from: displaced_from.clone(),
            ..volume
        });
    }

    Ok(Reply::Done)
}

/// Records that a task's volumes are now on the target node of a committed migration. If the target
/// held their replicas, the source's copies become the replicas.
pub(super) fn move_volumes_to_target(state: &mut State, migration: &Migration) {
    let node = &migration.target;
    let volumes: Vec<Volume> = state.carried_volumes(&migration.task).cloned().collect();
    let meets_replica =
        volumes.iter().flat_map(Volume::replicas).any(|replica| replica.node == *node);
    for mut volume in volumes {
        let Some(dir) = volume.copy_on(node).cloned() else { continue };
        forget_copy(&mut volume, node);

        let volume = if meets_replica {
            let in_sync = false;
            demote_primary(state, volume, in_sync)
        } else {
            release_primary(state, volume)
        };
        state.put_volume(Volume { node: node.clone(), dir, ..volume });
    }
}

/// Removes the copy on `node` from a volume's record, without discarding it.
fn forget_copy(volume: &mut Volume, node: &NodeName) {
    volume.replica.take_if(|replica| replica.node == *node);
    volume.retired_replica.take_if(|replica| replica.node == *node);
    volume_bases::take(volume, node);
}

/// Turns a volume's up-to-date primary copy into its only replica. The caller sets the new primary.
fn demote_primary(state: &mut State, volume: Volume, in_sync: bool) -> Volume {
    let node = volume.node.clone();
    let dir = volume.dir.clone();
    let replica = Some(VolumeReplica { node, dir, at_ms: Some(state.clock_ms()), in_sync });
    Volume { replica, ..release_replicas(state, volume) }
}

/// Gives up a volume's primary and replicas. The caller sets the new primary.
fn release_all_copies(state: &mut State, volume: Volume) -> Volume {
    let volume = release_primary(state, volume);
    release_replicas(state, volume)
}

fn release_primary(state: &mut State, mut volume: Volume) -> Volume {
    let Volume { node, dir, .. } = volume.clone();
    give_up_copy(state, &mut volume, node, dir);
    volume
}

/// Handles a user's request to move a volume, with the other volumes of its task, to another node.
/// They must not be in use. This only records their destination. [`promote`] completes the move
/// once a replica there is in sync.
pub(super) fn request_move(state: &mut State, id: &VolumeId, to: &NodeName) -> OpResult {
    let group = existing_group(state, id)?;
    let node = state.require_node(to)?;

    // A request for the node that the volumes are already on cancels any pending move.
    if *to == group.first().node {
        for volume in group.to_vec() {
            state.put_volume(Volume { destination: None, replication_error: None, ..volume });
        }
        return Ok(Reply::Done);
    }

    check_can_move(state, id, &group, node)?;
    for volume in group.to_vec() {
        let volume = with_replica_resync_due(state, volume);
        let destination = Some(to.clone());
        state.put_volume(Volume { destination, replication_error: None, ..volume });
    }

    Ok(Reply::Done)
}

/// Checks that the volume `id` and the rest of its `group` can move to the node `target`.
fn check_can_move(
    state: &State,
    id: &VolumeId,
    group: &VolumeGroup<'_>,
    target: &Node,
) -> Result<(), Refusal> {
    let refuse = |why: String| Err(Refusal::VolumeUnavailable { id: id.clone(), why });
    let to = &target.name;
    // The volumes of a task that is being stopped are accepted. They move once it has stopped.
    if !group.is_idle() && group.task().is_some_and(|task| task.desired == DesiredState::Run) {
        return refuse(format!(
            "is in use; run `clusterctl migrate {:#} --to {to}` to migrate it with its task, or \
             scale the workload to 0 first",
            id.task
        ));
    }

    let source = &group.first().node;
    if !state.is_ready(source) {
        return Err(Refusal::VolumeNodeLost { id: id.clone(), node: source.clone() });
    }

    if !target.is_schedulable() || !group.fits_disk_of(target) {
        return refuse(format!(
            "can't be moved to {to}: the node is lost, cordoned or has insufficient disk capacity"
        ));
    }

    Ok(())
}
