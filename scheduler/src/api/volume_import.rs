//! Creates volumes from an archive, which a client uploads or a backup provides.
//!
//! ```text
//! archive -> a node stores and checks all volumes -> one log entry records them
//! ```
//!
//! The node removes what it has of a truncated archive, so an import that fails or is canceled
//! leaves nothing. A `number` identifies each request across its retries. A node that has the
//! volumes of an earlier attempt with that number returns those, instead of storing them again.

use std::net::SocketAddr;

use bytes::Bytes;
use dray_model::{NodeName, TaskId, VolumeDir, VolumeId};
use dray_proto::status::Reason;
use dray_proto::{internal, v1 as wire};
use dray_scheduler_core::apply::check_namespace;
use dray_scheduler_core::command::ImportedVolume;
use dray_scheduler_core::{Op, Refusal, State};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use internal::store_volume_request::Message;
use tonic::Status;

use super::error::{no_node, parse_field, refusal_status};
use super::stream::forward_until_error;
use super::{Api, WriteOptions};

/// The errors after which no retry will record an import's volumes.
const FINAL_REFUSALS: [Reason; 7] = [
    Reason::QuotaExceeded,
    Reason::PolicyDenied,
    Reason::LimitExceeded,
    Reason::NotFound,
    Reason::BeingDeleted,
    Reason::RequestIdReused,
    Reason::VolumeUnavailable,
];

/// Where one attempt of an import stores its volumes.
pub(super) struct Import {
    task: TaskId,
    node: NodeName,
    address: SocketAddr,
    start: internal::StoreVolumeStart,
}

impl Import {
    /// Chooses the node for the volumes of `task`. `rename_to` renames an archive's only volume,
    /// and `number` identifies the request.
    pub(super) fn plan(
        state: &State,
        task: TaskId,
        rename_to: Option<VolumeId>,
        number: u64,
    ) -> Result<Import, Status> {
        if state.identity().hold().is_some() {
            return Err(refusal_status(Refusal::ClusterOnHold));
        }
        check_namespace(state, task.namespace()).map_err(refusal_status)?;

        let (node, address, max_bytes) = import_target(state, &task).ok_or_else(|| {
            no_node("no node is ready to import the volume; start a node agent, or uncordon a node")
        })?;
        let start = internal::StoreVolumeStart {
            task: task.to_string(),
            name: rename_to.map(|id| id.name).unwrap_or_default(),
            max_bytes,
            // This time makes the volumes' directory names unique. It comes from the wall clock,
            // because the state's clock doesn't advance between log entries.
            created_ms: dray_host::clock::unix_ms(),
            number,
        };

        Ok(Import { task, node, address, start })
    }
}

impl Api {
    /// Creates volumes from the chunks of an archive, and returns them.
    ///
    /// Only the end of `chunks` cancels an import, and dropping this future doesn't: once the node
    /// has the whole archive, its volumes must be recorded.
    pub(super) async fn import(
        &self,
        import: Import,
        chunks: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
        options: WriteOptions,
    ) -> Result<Vec<wire::Volume>, Status> {
        let api = self.clone();
        let importing = tokio::spawn(async move {
            let volumes = api.store_on_node(&import, chunks).await?;
            api.record_import(&import, volumes, options).await
        });

        importing
            .await
            .map_err(|_| Status::unavailable("the scheduler has interrupted the import"))?
    }

    async fn store_on_node(
        &self,
        import: &Import,
        chunks: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> Result<Vec<ImportedVolume>, Status> {
        let start = Message::Start(import.start.clone());
        let (messages, broken) =
            forward_until_error(start, chunks.map_ok(Message::Chunk), |_| Ok(()));
        let messages =
            messages.map(|message| internal::StoreVolumeRequest { message: Some(message) });

        let mut agent = self.agents.upload_client(&import.node, import.address)?;
        let stored = match agent.import_volume(messages).await {
            // The archive was complete, even if its stream has broken afterwards.
            Ok(response) => response.into_inner(),
            failed => broken.finish(failed, &import.node)?,
        };

        stored.volumes.iter().map(parse_stored).collect()
    }

    /// Records the volumes that a node has stored in the Raft log, and returns them. If the write
    /// is refused for good, the node is told to discard them. After other errors they stay, for a
    /// retry.
    async fn record_import(
        &self,
        import: &Import,
        volumes: Vec<ImportedVolume>,
        options: WriteOptions,
    ) -> Result<Vec<wire::Volume>, Status> {
        let node = import.node.clone();
        let dirs: Vec<VolumeDir> = volumes.iter().map(|volume| volume.dir.clone()).collect();
        let written = self.write(Op::ImportVolume { node: node.clone(), volumes }, options).await;

        let reason = written.as_ref().err().and_then(Reason::of);
        if reason.is_some_and(|reason| FINAL_REFUSALS.contains(&reason)) {
            // If this fails too, the node reports the volumes as unknown ones.
            let discard = Op::DiscardImport { node, dirs: dirs.clone() };
            let _ = self.write(discard, WriteOptions::default()).await;
        }

        let (state, _) = written?;
        let imported =
            state.volumes().all_of_slot(&import.task).filter(|volume| dirs.contains(&volume.dir));
        Ok(imported.filter_map(|volume| self.find(&state, &volume.id)).collect())
    }
}

/// Parses `TASK` (all volumes of the task) or `TASK/NAME` (one volume).
pub(super) fn parse_selection(
    name: &str,
    field: &str,
) -> Result<(TaskId, Option<VolumeId>), Status> {
    if !name.contains('/') {
        return Ok((parse_field(name, field)?, None));
    }

    let id: VolumeId = parse_field(name, field)?;
    Ok((id.task.clone(), Some(id)))
}

fn parse_stored(stored: &internal::StoredVolume) -> Result<ImportedVolume, Status> {
    let id = parse_field(&stored.name, "volumes.name")?;
    let dir = parse_field(&stored.dir, "volumes.dir")?;
    Ok(ImportedVolume { id, dir, size_bytes: stored.size_bytes })
}

/// Chooses the node for an imported volume: the node with the same task's other volumes, otherwise
/// the schedulable node with the most free disk space, but never a draining node. Also returns its
/// agent's address, and how many bytes it may import.
fn import_target(state: &State, slot: &TaskId) -> Option<(NodeName, SocketAddr, u64)> {
    let others: Vec<&NodeName> = state.volumes().of_slot(slot).map(|other| &other.node).collect();
    let best = state.ready_nodes().filter(|node| !node.draining).max_by_key(|node| {
        (others.contains(&&node.name), node.is_schedulable(), state.free(node).disk_bytes)
    })?;

    // A sparse volume, which reserves less than its size, can be restored even if no node could
    // reserve the full size.
    let sparse = state
        .volumes()
        .all_of_slot(slot)
        .filter(|volume| volume.reserved_bytes < volume.size_bytes);
    let max_bytes =
        sparse.map(|volume| volume.size_bytes).fold(state.free(best).disk_bytes, u64::max);
    Some((best.name.clone(), best.info.peer_address, max_bytes))
}
