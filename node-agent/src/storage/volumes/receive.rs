//! Stores replicas of other nodes' volumes. All volumes of a task (a consistency group) are
//! replicated together.

use std::io::{BufRead, Write as _};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use dray_model::assignment::{Assignment, ReplicationOutcome, VolumeAction};
use dray_model::{NodeName, VolumeDir};
use dray_proto::internal::replicate_volume_request::Message;
use dray_proto::internal::replicate_volume_response::Message as ResponseMessage;
use dray_proto::internal::{ReplicaMember, ReplicateVolumeRequest, ReplicateVolumeResponse};
use dray_proto::rpc::Streaming;
use dray_volume::{LinkId, LocalReplica};
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;
use tokio_util::io::{StreamReader, SyncIoBridge};
use tonic::Status;

use super::VolumeService;
use super::snapshot::read_snapshot;
use crate::instance::{allocate_copy, local_volume};
use crate::rpc::{self, ResponseSender, ResponseStream};

/// A volume replica that is assigned to this node.
#[derive(Debug, Clone)]
struct AssignedReplica {
    dir: VolumeDir,
    size_bytes: u64,
    reserved_bytes: u64,
    idle_generation: Option<u64>,
    link: Option<LinkId>,
}

/// Receives snapshots of a task's volumes (a consistency group) from the node that owns them and
/// applies them to the local volume replicas, until that node closes the stream.
pub(crate) async fn receive(
    volumes: VolumeService,
    source: NodeName,
    mut requests: Streaming<ReplicateVolumeRequest>,
) -> Result<ResponseStream<ReplicateVolumeResponse>, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Group(group)) = first else {
        return Err(Status::invalid_argument("the first message must identify the replicas"));
    };

    let assigned = volumes.node.assignment();
    let members = group.members.iter().map(|member| assigned_replica(&assigned, member, &source));
    let members = members.collect::<Result<Vec<_>, _>>()?;

    // Stop on reassignment: a partitioned source keeps sending even after a task on this node
    // starts using the replica.
    let reassigned = until_reassigned(volumes.node.watch_assignment(), members.clone(), source);
    // The input also ends at an error, or at a message that isn't a chunk.
    let chunks = requests.map_while(|request| match request.ok()?.message? {
        Message::Chunk(chunk) => Some(std::io::Result::Ok(chunk)),
        Message::Group(_) => None,
    });
    let chunks = Box::pin(futures::StreamExt::take_until(chunks, reassigned));
    let (responses, stream) = mpsc::channel(4);

    tokio::task::spawn_blocking(move || {
        // This closure owns the request stream, and only lends it to `receive_snapshots`, so that
        // the stream stays open until an error has been queued for the source.
        let mut snapshots = SyncIoBridge::new(StreamReader::new(chunks));
        if let Err(error) = receive_snapshots(&volumes, &members, &mut snapshots, &responses) {
            tracing::debug!(?members, "failed to store a snapshot: {error:#}");
            let _ = responses.blocking_send(Err(rpc::aborted(error)));
        }
    });

    Ok(stream.into())
}

/// Waits until any of `members` is no longer assigned to this node, with its size and `source`.
async fn until_reassigned(
    mut assignment: watch::Receiver<Arc<Assignment>>,
    members: Vec<AssignedReplica>,
    source: NodeName,
) {
    let has_changed = |now: &Arc<Assignment>| {
        members.iter().any(|one| assigned_size(now, &one.dir, &source) != Some(one.size_bytes))
    };
    let _ = assignment.wait_for(has_changed).await;
}

/// Fails unless this node is assigned to store the replica `member` for the node `source`.
fn assigned_replica(
    assignment: &Assignment,
    member: &ReplicaMember,
    source: &NodeName,
) -> Result<AssignedReplica, Status> {
    let dir: VolumeDir =
        member.dir.parse().map_err(|_| Status::invalid_argument("invalid replica name"))?;
    let not_assigned = || {
        Status::failed_precondition(format!(
            "replica {dir} from {source} is not assigned to this node"
        ))
    };
    let size_bytes = assigned_size(assignment, &dir, source).ok_or_else(not_assigned)?;

    Ok(AssignedReplica {
        reserved_bytes: assignment.reservations.get(&dir).copied().unwrap_or(0),
        dir,
        size_bytes,
        idle_generation: member.idle_generation,
        link: member.link.map(LinkId),
    })
}

/// Returns the size in bytes of a volume replica, or `None` if this node is not assigned to store
/// it for the node `source`, or a migration is updating it.
fn assigned_size(assignment: &Assignment, dir: &VolumeDir, source: &NodeName) -> Option<u64> {
    match assignment.volumes.get(dir)? {
        VolumeAction::Keep { from, size_bytes }
            if from == source && !assignment.migrates_into(dir) =>
        {
            Some(*size_bytes)
        }
        _ => None,
    }
}

/// Tells the source what the replicas already have, then stores each snapshot in `stream` until it
/// ends. A snapshot is committed for all the replicas together. `members` are the replicas of one
/// consistency group, in the order in which a snapshot contains them.
fn receive_snapshots(
    volumes: &VolumeService,
    members: &[AssignedReplica],
    stream: &mut impl BufRead,
    responses: &ResponseSender<ReplicateVolumeResponse>,
) -> Result<()> {
    let machine = &volumes.machine;
    let mut replicas = Vec::new();
    for member in members {
        let replica =
            local_volume(machine, &member.dir).open_replica(machine, member.size_bytes)?;
        // A replica without its space is better than none, and `reservations` reports it.
        let _ = allocate_copy(machine, &replica, member.size_bytes, member.reserved_bytes);
        replicas.push(replica);
    }
    for replica in &replicas {
        respond(responses, ResponseMessage::HasSnapshot(replica.image().is_some()))?;
    }

    // A baseline describes a replica's content, so that the source sends only what differs.
    let mut baselines = rpc::chunk_writer(responses, |chunk| {
        Ok(ReplicateVolumeResponse { message: Some(ResponseMessage::Baseline(chunk)) })
    });
    for (replica, member) in replicas.iter_mut().zip(members) {
        replica.start_resync(member.link, &mut baselines)?;
    }
    baselines.flush()?;

    while !stream.fill_buf()?.is_empty() {
        // Reads through the guard fail once the disk's free space drops below the node's reserve.
        let mut guarded = machine.limits.reserve.guard(&mut *stream);
        let at_ms = read_snapshot(&mut guarded, members.len(), |index, round| {
            replicas[index].receive(round)?;
            Ok(())
        })?;

        // The assignment may have changed while the snapshot was arriving.
        ensure_still_assigned(&volumes.node.assignment(), members)?;
        LocalReplica::commit(&mut replicas)?;

        publish_stored(volumes, members, at_ms);
        respond(responses, ResponseMessage::Stored(true))?;
    }
    Ok(())
}

fn ensure_still_assigned(assignment: &Assignment, members: &[AssignedReplica]) -> Result<()> {
    for member in members {
        let is_kept =
            matches!(assignment.volumes.get(&member.dir), Some(VolumeAction::Keep { .. }));
        ensure!(is_kept, "the replica is no longer assigned to this node");
    }
    Ok(())
}

/// Publishes all members at once, so that a single Raft log entry covers the whole group.
fn publish_stored(volumes: &VolumeService, members: &[AssignedReplica], at_ms: u64) {
    volumes.replicated.send_modify(|outcomes| {
        for member in members {
            let idle_generation = member.idle_generation;
            outcomes
                .insert(member.dir.clone(), ReplicationOutcome::Stored { at_ms, idle_generation });
        }
    });
}

fn respond(
    responses: &ResponseSender<ReplicateVolumeResponse>,
    message: ResponseMessage,
) -> Result<()> {
    let answer = ReplicateVolumeResponse { message: Some(message) };
    responses.blocking_send(Ok(answer)).context("the source has disconnected")
}
