//! Stores replicas of other nodes' consistency groups.

use super::Volumes;
use super::chunks::chunk_reader;
use super::snapshot::read_snapshot;
use crate::instance::copy_dir;
use anyhow::{Context as _, Result, ensure};
use container_volume::SecondCopy;
use dray_model::assignment::{Assignment, ReplicationOutcome, VolumeDuty};
use dray_model::{NodeName, VolumeDir};
use dray_proto::v1::copy_volume_request::Message;
use dray_proto::v1::copy_volume_response::Message as Answer;
use dray_proto::v1::{CopyVolumeRequest, CopyVolumeResponse, ReplicaMember, VolumeSums};
use std::io::BufRead;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

type Answers = mpsc::Sender<Result<CopyVolumeResponse, Status>>;

/// A volume replica that is assigned to this node.
#[derive(Debug, Clone)]
struct KeptReplica {
    dir: VolumeDir,
    size_bytes: u64,
    idle_generation: Option<u64>,
}

/// Receives snapshots of a consistency group from the node that owns it, until that node closes the stream.
pub(crate) async fn receive(
    volumes: Volumes,
    source: NodeName,
    mut requests: Streaming<CopyVolumeRequest>,
) -> Result<ReceiverStream<Result<CopyVolumeResponse, Status>>, Status> {
    let first = requests.message().await?.and_then(|request| request.message);
    let Some(Message::Group(group)) = first else {
        return Err(Status::invalid_argument("the first message must identify the replicas"));
    };
    let assigned = volumes.node.assignment();
    let members = group.members.iter().map(|member| kept(&assigned, member, &source));
    let members = members.collect::<Result<Vec<_>, _>>()?;
    let (answers, stream) = mpsc::channel(4);
    let (to, chunks) = mpsc::channel(4);
    let (mut assignment, watched) = (volumes.node.watch_assignment(), members.clone());
    tokio::spawn(async move {
        let forward = async {
            while let Ok(Some(CopyVolumeRequest { message: Some(Message::Chunk(chunk)) })) =
                requests.message().await
            {
                if to.send(Ok(chunk)).await.is_err() {
                    return;
                }
            }
        };
        let has_changed = |now: &Assignment| {
            watched.iter().any(|one| kept_for(now, &one.dir, &source) != Some(one.size_bytes))
        };
        tokio::select! {
            () = forward => {}
            // Stop on reassignment: a partitioned source keeps sending even after a task on this node starts
            // using the replica.
            _ = assignment.wait_for(|now| has_changed(now)) => {}
        }
    });
    tokio::task::spawn_blocking(move || {
        // Keep the stream open until the error has been queued.
        let mut stream = chunk_reader(chunks);
        if let Err(error) = take_all(&volumes, &members, &mut stream, &answers) {
            tracing::debug!(?members, "failed to store a snapshot: {error:#}");
            // The send fails only if the source has disconnected.
            let _ = answers.blocking_send(Err(Status::aborted(format!("{error:#}"))));
        }
    });
    Ok(ReceiverStream::new(stream))
}

fn kept(assignment: &Assignment, member: &ReplicaMember, source: &NodeName) -> Result<KeptReplica, Status> {
    let dir: VolumeDir =
        member.dir.parse().map_err(|_| Status::invalid_argument("invalid replica name"))?;
    let unknown = || Status::failed_precondition(format!("replica {dir} from {source} is not assigned to this node"));
    let size_bytes = kept_for(assignment, &dir, source).ok_or_else(unknown)?;
    Ok(KeptReplica { dir, size_bytes, idle_generation: member.idle_generation })
}

/// Returns the size of a replica, or `None` if this node is not assigned to store it for `source`.
fn kept_for(assignment: &Assignment, dir: &VolumeDir, source: &NodeName) -> Option<u64> {
    match assignment.volumes.get(dir)? {
        VolumeDuty::Keep { from, size_bytes } if from == source => Some(*size_bytes),
        _ => None,
    }
}

fn take_all(
    volumes: &Volumes,
    members: &[KeptReplica],
    stream: &mut impl BufRead,
    answers: &Answers,
) -> Result<()> {
    let machine = &volumes.machine;
    let open = |one: &KeptReplica| {
        Ok(SecondCopy::open(&copy_dir(machine, &one.dir)?, one.size_bytes.next_multiple_of(4096))?)
    };
    let mut group = members.iter().map(open).collect::<Result<Vec<_>>>()?;
    for replica in &mut group {
        say(answers, Answer::Sums(VolumeSums { sums: replica.begin()? }))?;
    }
    while !stream.fill_buf()?.is_empty() {
        let mut guarded = machine.bounds.reserve.guard(&mut *stream);
        let at_ms = read_snapshot(&mut guarded, members.len(), |index, round| {
            Ok(group[index].take(round).map(drop)?)
        })?;
        let assignment = volumes.node.assignment();
        let is_kept =
            |one: &KeptReplica| matches!(assignment.volumes.get(&one.dir), Some(VolumeDuty::Keep { .. }));
        ensure!(members.iter().all(is_kept), "the replica is no longer assigned to this node");
        SecondCopy::commit(&mut group)?;
        let stored = |one: &KeptReplica| {
            (one.dir.clone(), ReplicationOutcome::Stored { at_ms, idle_generation: one.idle_generation })
        };
        // Publish all members at once, so that a single Raft log entry covers the whole group.
        volumes.copied.send_modify(|outcomes| outcomes.extend(members.iter().map(stored)));
        say(answers, Answer::Stored(true))?;
    }
    Ok(())
}

fn say(answers: &Answers, message: Answer) -> Result<()> {
    let answer = CopyVolumeResponse { message: Some(message) };
    answers.blocking_send(Ok(answer)).context("the source has disconnected")
}
