//! `VolumeService`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use dray_model::volume::VolumeBase;
use dray_model::volume::VolumeReplica;
use dray_model::{NodeName, TaskId, Volume, VolumeDir, VolumeId};
use dray_proto::rpc::Streaming;
use dray_proto::status::Reason;
use dray_proto::time::from_ms;
use dray_proto::{internal, v1 as wire};
use dray_scheduler_core::apply::check_namespace;
use dray_scheduler_core::command::ImportedVolume;
use dray_scheduler_core::volume_replication::VolumeGroup;
use dray_scheduler_core::{Change, Op, Refusal, State};
use futures::StreamExt;
use futures::future::join_all;
use imbl::OrdMap;
use internal::store_volume_request::Message as RequestMessage;
use tonic::{Request, Response, Status};
use wire::import_volume_request::Message;
use wire::volume_service_server::VolumeService;

use super::error::{invalid, missing, no_node, parse_field, refusal_status, relayed};
use super::kind::{Field, Kind, View, created, if_match, reads, text};
use super::stream::{ResponseStream, forward_until_error, relay};
use super::{Api, WriteOptions};
use crate::cluster::{RpcResult, try_call};

/// Timeout for fetching volume usage from a node while listing volumes.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

impl VolumeService for Api {
    type ExportVolumeStream = ResponseStream<wire::Chunk>;

    reads! {
        get_volume(GetVolumeRequest) -> Volume,
        list_volumes(ListVolumesRequest) -> ListVolumesResponse,
        watch_volumes(WatchVolumesRequest) -> WatchVolumesResponse in WatchVolumesStream
    }

    async fn delete_volume(
        &self,
        request: Request<wire::DeleteVolumeRequest>,
    ) -> RpcResult<wire::Volume> {
        let wire::DeleteVolumeRequest { name, etag, request_id, validate_only } =
            request.into_inner();
        self.delete(&name, &etag, WriteOptions { request_id, validate_only }, |id| {
            Op::DeleteVolume { id }
        })
        .await
    }

    async fn attach_volume(
        &self,
        request: Request<wire::AttachVolumeRequest>,
    ) -> RpcResult<wire::Volume> {
        let wire::AttachVolumeRequest { name, to, etag, request_id, validate_only } =
            request.into_inner();
        let id = wire::Volume::id(&name)?;
        let to: VolumeId = parse_field(&to, "to")?;

        let op = if_match(
            wire::Volume::change(&id),
            &etag,
            Op::AttachVolume { id: id.clone(), to: to.clone() },
        );
        let (state, _) = self.write(op, WriteOptions { request_id, validate_only }).await?;
        self.written(&state, &to).map(Response::new)
    }

    async fn move_volume(
        &self,
        request: Request<wire::MoveVolumeRequest>,
    ) -> RpcResult<wire::Volume> {
        let wire::MoveVolumeRequest { name, node, etag, request_id, validate_only } =
            request.into_inner();
        let node = parse_field(&node, "node")?;
        self.update(&name, &etag, WriteOptions { request_id, validate_only }, |id| Op::MoveVolume {
            id,
            node,
        })
        .await
    }

    async fn failover_volumes(
        &self,
        request: Request<wire::FailoverVolumesRequest>,
    ) -> RpcResult<wire::FailoverVolumesResponse> {
        let wire::FailoverVolumesRequest { task, request_id, validate_only } = request.into_inner();
        let task: TaskId = parse_field(&task, "task")?;
        let op = Op::ForceFailover { task: task.clone() };
        let (state, _) = self.write(op, WriteOptions { request_id, validate_only }).await?;

        let items = state
            .volumes()
            .of_slot(&task)
            .filter_map(|volume| self.find(&state, &volume.id))
            .collect();
        Ok(Response::new(wire::FailoverVolumesResponse { items }))
    }

    async fn export_volume(
        &self,
        request: Request<wire::ExportVolumeRequest>,
    ) -> RpcResult<Self::ExportVolumeStream> {
        self.export(&request.into_inner().name, true).await.map(Response::new)
    }

    async fn import_volume(
        &self,
        request: Request<Streaming<wire::ImportVolumeRequest>>,
    ) -> RpcResult<wire::ImportVolumeResponse> {
        let mut file = request.into_inner();
        let first = file.message().await?.and_then(|request| request.message);
        let Some(Message::Start(wire::ImportVolumeStart { name })) = first else {
            return Err(missing("start"));
        };

        let (task, id) = parse_selection(&name)?;
        self.authorize(&[format!("volume/{name}")], "").await?;
        let state = self.snapshot().await?;
        let target = import_target(&state, &task);
        let created_ms = state.clock_ms();
        check_namespace(&state, task.namespace()).map_err(refusal_status)?;
        drop(state);

        let (node, address, max_bytes) = target
            .ok_or_else(|| no_node("no node is ready to import the volume; start a node agent"))?;

        // Use the wall clock as a unique number: other imports, also on other schedulers, may start
        // before the Raft log advances.
        let since = dray_host::clock::unix_time();
        let number = u64::try_from(since.as_nanos()).unwrap_or(u64::MAX);
        let name = id.map(|id| id.name).unwrap_or_default();
        let start = internal::StoreVolumeStart {
            task: task.to_string(),
            name,
            max_bytes,
            created_ms,
            number,
        };

        let (messages, broken) =
            forward_until_error(RequestMessage::Start(start), file.map(to_store_message), |_| {
                Ok(())
            });
        let messages =
            messages.map(|message| internal::StoreVolumeRequest { message: Some(message) });
        let response = self.agents.stream_client(&node, address)?.import_volume(messages).await;
        let stored = broken.finish(response, &node)?.volumes;
        let volumes = stored.iter().map(imported).collect::<Result<Vec<_>, _>>()?;
        let dirs: Vec<VolumeDir> = volumes.iter().map(|volume| volume.dir.clone()).collect();

        let written = self
            .write(Op::ImportVolume { node: node.clone(), volumes }, WriteOptions::default())
            .await;
        let reason = written.as_ref().err().and_then(Reason::of);
        if matches!(reason, Some(Reason::QuotaExceeded | Reason::NotFound | Reason::BeingDeleted)) {
            // If this fails too, the node reports the volumes as unknown ones.
            let _ = self
                .write(Op::DiscardImport { node, dirs: dirs.clone() }, WriteOptions::default())
                .await;
        }

        let (state, _) = written?;
        let imported =
            state.volumes().all_of_slot(&task).filter(|volume| dirs.contains(&volume.dir));
        let items = imported.filter_map(|volume| self.find(&state, &volume.id)).collect();
        Ok(Response::new(wire::ImportVolumeResponse { items }))
    }
}

impl Api {
    /// Streams a snapshot of a volume, or of all volumes of a task.
    pub(crate) async fn export(
        &self,
        name: &str,
        is_audited: bool,
    ) -> Result<ResponseStream<wire::Chunk>, Status> {
        let (task, id) = parse_selection(name)?;
        self.authorize(&[format!("volume/{name}")], "").await?;
        let found = self.read(|state| locate_volumes(state, &task, id.as_ref())).await?;
        let (node, address, volumes) = found.map_err(refusal_status)?;
        for volume in volumes.iter().filter(|_| is_audited) {
            self.audit_access(format!("volume/{}", volume.id), "Export", format!("from {node}"))
                .await?;
        }

        let dirs =
            volumes.iter().map(|volume| (volume.id.base_name().to_owned(), volume.dir.to_string()));
        let request = internal::ReadVolumesRequest { dirs: dirs.collect() };
        let response = self.agents.stream_client(&node, address)?.export_volume(request).await;
        let chunks = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(relay(chunks, node.to_string()))
    }

    /// Fetches volume usage from a node. Returns `None` on error or timeout, which leaves the usage
    /// blank in the volume list.
    async fn measure(
        &self,
        (node, address): (NodeName, SocketAddr),
        dirs: Vec<String>,
    ) -> Option<internal::MeasureVolumesResponse> {
        let mut agent = self.agents.peer_client(&node, address).ok()?;
        try_call(USAGE_TIMEOUT, agent.measure_volumes(internal::MeasureVolumesRequest { dirs }))
            .await
    }
}

/// Groups the directories of volumes by their node, if that is ready and sending heartbeats.
fn dirs_by_node(
    state: &State,
    volumes: &[wire::Volume],
) -> BTreeMap<(NodeName, SocketAddr), Vec<String>> {
    let mut dirs: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for volume in volumes {
        let node = volume.node.parse().ok().and_then(|name| state.node(&name));
        if let Some(node) = node.filter(|node| node.is_ready() && !node.silent) {
            dirs.entry((node.name.clone(), node.info.peer_address))
                .or_default()
                .push(volume.directory.clone());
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

fn imported(stored: &internal::StoredVolume) -> Result<ImportedVolume, Status> {
    let id = parse_field(&stored.name, "volumes.name")?;
    let dir = parse_field(&stored.dir, "volumes.dir")?;
    Ok(ImportedVolume { id, dir, size_bytes: stored.size_bytes })
}

/// Converts a chunk of a client's volume upload to the message sent to the node agent that stores
/// the volume.
fn to_store_message(
    message: Result<wire::ImportVolumeRequest, Status>,
) -> Result<RequestMessage, Status> {
    match message?.message {
        Some(Message::Chunk(chunk)) => Ok(RequestMessage::Chunk(chunk)),
        Some(Message::Start(_)) | None => Err(invalid("chunk", "is required")),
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
            let unknown =
                || Refusal::UnknownVolume { id: VolumeId { task: task.clone(), name: "*".into() } };
            VolumeGroup::of_slot(state, task).ok_or_else(unknown)?.volumes().cloned().collect()
        }
    };
    let Volume { id, node, .. } = &volumes[0];
    let lost = || Refusal::VolumeNodeLost { id: id.clone(), node: node.clone() };
    let node = state.node(node).filter(|node| node.is_ready()).ok_or_else(lost)?;
    Ok((node.name.clone(), node.info.peer_address, volumes))
}

/// Chooses the node for an imported volume: the node with the same task's other volumes, otherwise
/// the schedulable node with the most free disk space. Also returns its agent's address, and how
/// many bytes it may import.
fn import_target(state: &State, slot: &TaskId) -> Option<(NodeName, SocketAddr, u64)> {
    let others: Vec<&NodeName> = state.volumes().of_slot(slot).map(|other| &other.node).collect();
    let best = state.ready_nodes().max_by_key(|node| {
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

impl Kind for wire::Volume {
    type Id = VolumeId;
    type Record = Volume;

    const FIELDS: &[Field<Self>] = &[
        ("task", |volume| volume.id.task.to_string()),
        ("workload", |volume| volume.id.task.workload.to_string()),
        ("node", |volume| volume.node.to_string()),
    ];

    fn table(state: &State) -> &OrdMap<VolumeId, Volume> {
        state.volumes().records()
    }

    fn change(id: &VolumeId) -> Change {
        Change::Volume(id.clone())
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<VolumeId> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Volume(id) => drop(touched.insert(id.clone())),
                Change::Task(task) => {
                    touched.extend(state.volumes().of_slot(task).map(|volume| volume.id.clone()))
                }
                _ => {}
            }
        }
        touched
    }

    fn render(view: &mut View<'_>, volume: &Volume) -> wire::Volume {
        wire::Volume {
            metadata: created(volume.created_ms),
            node: volume.node.to_string(),
            size_bytes: volume.size_bytes,
            reserved_bytes: volume.reserved_bytes,
            task: text(view.state.user_of_volume(volume)),
            directory: volume.dir.to_string(),
            replica: volume.replica.as_ref().map(render_replica),
            retired_replica: volume.retired_replica.as_ref().map(render_replica),
            bases: volume.bases.iter().map(render_base).collect(),
            replication_error: text(volume.replication_error.as_ref()),
            usage: None,
            destination: text(volume.destination.as_ref()),
            project: text(volume.project.as_ref()),
        }
    }

    fn not_found(id: VolumeId) -> Status {
        refusal_status(Refusal::UnknownVolume { id })
    }

    async fn enrich(api: &Api, volumes: &mut [wire::Volume]) {
        let dirs = dirs_by_node(&api.stale_snapshot(), volumes);
        let measured = join_all(dirs.into_iter().map(|(node, dirs)| api.measure(node, dirs))).await;
        let mut usage: BTreeMap<_, _> =
            measured.into_iter().flatten().flat_map(|response| response.usage).collect();
        for volume in volumes.iter_mut() {
            volume.usage = usage.remove(&volume.directory);
        }
    }
}

fn render_base(base: &VolumeBase) -> wire::VolumeBase {
    wire::VolumeBase {
        node: base.node.to_string(),
        directory: base.dir.to_string(),
        unused_since: base.unused_since_ms.and_then(from_ms),
    }
}

fn render_replica(replica: &VolumeReplica) -> wire::VolumeReplica {
    wire::VolumeReplica {
        node: replica.node.to_string(),
        at: from_ms(replica.at_ms.unwrap_or_default()),
        directory: replica.dir.to_string(),
        in_sync: replica.in_sync,
    }
}
