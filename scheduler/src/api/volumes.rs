//! The `Volumes` gRPC service.

use super::error::{invalid, no_node, parse_field, refusal_status, relayed};
use super::stream::{ResponseStream, forward_until_error, relay};
use super::{Api, WriteOptions, concurrently_deleted};
use crate::cluster::{RpcResult, try_call};
use dray_model::{NodeName, TaskId, Volume, VolumeDir, VolumeId};
use dray_proto::v1 as wire;
use futures::StreamExt;
use futures::future::join_all;
use scheduler_core::command::ImportedVolume;
use scheduler_core::replication::VolumeGroup;
use scheduler_core::{Op, Refusal, State};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};
use wire::import_volume_request::Message;
use wire::store_volume_request::Message as RequestMessage;
use wire::volumes_server::Volumes;

/// Timeout for fetching volume usage from a node while listing volumes.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl Volumes for Api {
    type ExportStream = ResponseStream<wire::VolumeChunk>;

    async fn list(&self, request: Request<wire::ListRequest>) -> RpcResult<wire::ListVolumesResponse> {
        let list = self.read_list(request.get_ref(), |state| {
            (render_all(state, state.volumes().records().values()), dirs_by_node(state))
        });
        let (mut list, dirs) = list.await?;
        let measured = join_all(dirs.into_iter().map(|(node, dirs)| self.measure(node, dirs))).await;
        let mut usage: BTreeMap<_, _> =
            measured.into_iter().flatten().flat_map(|response| response.usage).collect();
        list.volumes.iter_mut().for_each(|volume| volume.usage = usage.remove(&volume.dir));
        Ok(Response::new(list))
    }

    async fn delete(&self, request: Request<wire::DeleteVolumeRequest>) -> RpcResult<wire::Volume> {
        let request = request.into_inner();
        let id: VolumeId = parse_field(&request.name, "name")?;
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        // Read the volume first: it can't be read after the deletion.
        let before = self.read(|state| volume_named(state, &id)).await?;
        self.write(Op::DeleteVolume { id: id.clone() }, options, |_, _| ()).await?;
        // On a retried request, the volume is already deleted.
        let gone = || wire::Volume { name: id.into(), ..Default::default() };
        Ok(Response::new(before.unwrap_or_else(gone)))
    }

    async fn attach(&self, request: Request<wire::AttachVolumeRequest>) -> RpcResult<wire::Volume> {
        let request = request.into_inner();
        let to: VolumeId = parse_field(&request.to, "to")?;
        let op = Op::AttachVolume { id: parse_field(&request.name, "name")?, to: to.clone() };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let attached = self.write(op, options, |state, _| volume_named(state, &to)).await?;
        Ok(Response::new(attached.ok_or_else(|| concurrently_deleted("the volume"))?))
    }

    async fn failover(
        &self,
        request: Request<wire::FailoverRequest>,
    ) -> RpcResult<wire::ListVolumesResponse> {
        let request = request.into_inner();
        let task: TaskId = parse_field(&request.task, "task")?;
        let op = Op::ForceFailover { task: task.clone() };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let volumes = self.write(op, options, |state, _| render_all(state, state.volumes().of_slot(&task)));
        Ok(Response::new(volumes.await?))
    }

    async fn r#move(&self, request: Request<wire::MoveVolumeRequest>) -> RpcResult<wire::Volume> {
        let request = request.into_inner();
        let id: VolumeId = parse_field(&request.name, "name")?;
        let op = Op::MoveVolume { id: id.clone(), node: parse_field(&request.node, "node")? };
        let options = WriteOptions { request_id: request.request_id, validate_only: request.validate_only };
        let moving = self.write(op, options, |state, _| volume_named(state, &id)).await?;
        Ok(Response::new(moving.ok_or_else(|| concurrently_deleted("the volume"))?))
    }

    async fn export(&self, request: Request<wire::GetRequest>) -> RpcResult<Self::ExportStream> {
        let (task, id) = parse_selection(&request.into_inner().name)?;
        let found = self.read(|state| locate_volumes(state, &task, id.as_ref())).await?;
        let (node, address, volumes) = found.map_err(refusal_status)?;
        for volume in &volumes {
            self.audit_access(format!("volume/{}", volume.id), "Export", format!("from {node}")).await?;
        }
        let dirs = volumes.iter().map(|volume| (volume.id.base_name().to_owned(), volume.dir.to_string()));
        let request = wire::ExportVolumeRequest { dirs: dirs.collect() };
        let response = self.agents.peer_client(&node, address)?.export_volume(request).await;
        let chunks = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(Response::new(relay(chunks, node.to_string())))
    }

    async fn import(
        &self,
        request: Request<Streaming<wire::ImportVolumeRequest>>,
    ) -> RpcResult<wire::ListVolumesResponse> {
        let mut file = request.into_inner();
        let first = file.message().await?.and_then(|request| request.message);
        let Some(Message::Name(name)) = first else {
            return Err(invalid("name", "is required"));
        };
        let (task, id) = parse_selection(&name)?;
        let (target, created_ms) = self.read(|state| (import_target(state, &task), state.clock_ms())).await?;
        let (node, address, max_bytes) =
            target.ok_or_else(|| no_node("no node is ready to import the volume; start a node agent"))?;
        // Use the wall clock as a unique number: other imports, also on other schedulers, may start before
        // the Raft log advances.
        let since = dray_linux::clock::unix_time();
        let number = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
        let name = id.map(|id| id.name).unwrap_or_default();
        let start = wire::StoreVolumeStart { task: task.to_string(), name, max_bytes, created_ms, number };
        let (messages, broken) =
            forward_until_error(RequestMessage::Start(start), file.map(to_store_message), |_| Ok(()));
        let messages = messages.map(|message| wire::StoreVolumeRequest { message: Some(message) });
        let response = self.agents.peer_client(&node, address)?.import_volume(messages).await;
        let stored = broken.finish(response, &node)?.volumes;
        let volumes = stored.iter().map(imported).collect::<Result<Vec<_>, _>>()?;
        let dirs: Vec<VolumeDir> = volumes.iter().map(|volume| volume.dir.clone()).collect();
        let options = WriteOptions { request_id: String::new(), validate_only: false };
        let imported = self.write(Op::ImportVolume { node, volumes }, options, |state, _| {
            render_all(state, state.volumes().all_of_slot(&task).filter(|volume| dirs.contains(&volume.dir)))
        });
        Ok(Response::new(imported.await?))
    }
}

impl Api {
    /// Fetches volume usage from a node. Returns `None` on error or timeout, which leaves the usage blank in
    /// the volume list.
    async fn measure(
        &self,
        (node, address): (NodeName, SocketAddr),
        dirs: Vec<String>,
    ) -> Option<wire::MeasureVolumesResponse> {
        let mut agent = self.agents.peer_client(&node, address).ok()?;
        try_call(USAGE_TIMEOUT, agent.measure_volumes(wire::MeasureVolumesRequest { dirs })).await
    }
}

/// Returns the volume directories of each ready node that is sending heartbeats.
fn dirs_by_node(state: &State) -> BTreeMap<(NodeName, SocketAddr), Vec<String>> {
    let mut dirs: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for volume in state.volumes().records().values() {
        if let Some(node) = state.node(&volume.node).filter(|node| node.is_ready() && !node.silent) {
            dirs.entry((node.name.clone(), node.info.peer_address)).or_default().push(volume.dir.to_string());
        }
    }
    dirs
}

/// Parses `TASK` (all volumes of the task) or `TASK/NAME` (one volume).
fn parse_selection(name: &str) -> Result<(TaskId, Option<VolumeId>), Status> {
    if !name.contains('/') {
        return Ok((parse_field(name, "name")?, None));
    }
    let id: VolumeId = parse_field(name, "name")?;
    Ok((id.task.clone(), Some(id)))
}

fn imported(stored: &wire::StoredVolume) -> Result<ImportedVolume, Status> {
    let (id, dir) = (parse_field(&stored.name, "volumes.name")?, parse_field(&stored.dir, "volumes.dir")?);
    Ok(ImportedVolume { id, dir, size_bytes: stored.size_bytes })
}

/// Converts a chunk of a client's volume upload to the message sent to the node agent that stores the volume.
fn to_store_message(message: Result<wire::ImportVolumeRequest, Status>) -> Result<RequestMessage, Status> {
    match message?.message {
        Some(Message::Chunk(chunk)) => Ok(RequestMessage::Chunk(chunk)),
        Some(Message::Name(_)) | None => Err(invalid("chunk", "is required")),
    }
}

/// Looks up one volume, or all volumes of a task, and the ready node that holds them.
fn locate_volumes(
    state: &State,
    task: &TaskId,
    id: Option<&VolumeId>,
) -> Result<(NodeName, SocketAddr, Vec<Volume>), Refusal> {
    let volumes: Vec<Volume> = match id {
        Some(id) => vec![state.require_volume(id)?.clone()],
        None => {
            let unknown = || Refusal::UnknownVolume { id: VolumeId { task: task.clone(), name: "*".into() } };
            VolumeGroup::of_slot(state, task).ok_or_else(unknown)?.volumes().cloned().collect()
        }
    };
    let Volume { id, node, .. } = &volumes[0];
    let lost = || Refusal::VolumeNodeLost { id: id.clone(), node: node.clone() };
    let node = state.node(node).filter(|node| node.is_ready()).ok_or_else(lost)?;
    Ok((node.name.clone(), node.info.peer_address, volumes))
}

/// Chooses the node for an imported volume: the node with the same task's other volumes, otherwise the
/// schedulable node with the most free disk space. Also returns its agent's address, and how many bytes it may
/// import.
fn import_target(state: &State, slot: &TaskId) -> Option<(NodeName, SocketAddr, u64)> {
    let others: Vec<&NodeName> = state.volumes().of_slot(slot).map(|other| &other.node).collect();
    let best = state.ready_nodes().max_by_key(|node| {
        (others.contains(&&node.name), node.is_schedulable(), state.free(node).disk_bytes)
    })?;
    // A sparse volume, which reserves less than its size, can be restored even if no node could reserve the
    // full size.
    let sparse = state.volumes().all_of_slot(slot).filter(|volume| volume.reserved_bytes < volume.size_bytes);
    let max_bytes = sparse.map(|volume| volume.size_bytes).fold(state.free(best).disk_bytes, u64::max);
    Some((best.name.clone(), best.info.peer_address, max_bytes))
}

fn render_all<'a>(state: &State, volumes: impl Iterator<Item = &'a Volume>) -> wire::ListVolumesResponse {
    let volumes = volumes.map(|volume| render(state, volume)).collect();
    wire::ListVolumesResponse { volumes, index: state.applied() }
}

fn volume_named(state: &State, id: &VolumeId) -> Option<wire::Volume> {
    state.volume(id).map(|volume| render(state, volume))
}

fn render(state: &State, volume: &Volume) -> wire::Volume {
    wire::Volume {
        name: volume.id.to_string(),
        node: volume.node.to_string(),
        size_bytes: volume.size_bytes,
        created_ms: volume.created_ms,
        task: state.user_of_volume(volume).map(ToString::to_string).unwrap_or_default(),
        dir: volume.dir.to_string(),
        replica_node: volume.replica.as_ref().map(|copy| copy.node.to_string()).unwrap_or_default(),
        replica_dir: volume.replica.as_ref().map(|copy| copy.dir.to_string()).unwrap_or_default(),
        replica_ms: volume.replica.as_ref().and_then(|copy| copy.at_ms).unwrap_or_default(),
        replica_in_sync: volume.replica.as_ref().is_some_and(|copy| copy.in_sync),
        replication_error: volume.replication_error.clone().unwrap_or_default(),
        retired_replica: volume.retired_replica.as_ref().map(|replica| wire::RetiredReplica {
            node: replica.node.to_string(),
            dir: replica.dir.to_string(),
            at_ms: replica.at_ms.unwrap_or_default(),
        }),
        usage: None,
        reserved_bytes: volume.reserved_bytes,
        destination: volume.destination.as_ref().map(ToString::to_string).unwrap_or_default(),
        project: volume.project.clone().unwrap_or_default(),
    }
}
