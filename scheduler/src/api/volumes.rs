//! `VolumeService`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use dray_model::volume::VolumeBase;
use dray_model::volume::VolumeReplica;
use dray_model::{NodeName, TaskId, Volume, VolumeId};
use dray_proto::rpc::Streaming;
use dray_proto::time::from_ms;
use dray_proto::{internal, v1 as wire};
use dray_scheduler_core::hash::digest;
use dray_scheduler_core::volume_replication::VolumeGroup;
use dray_scheduler_core::{Change, Op, Refusal, State, conditions};
use futures::StreamExt;
use futures::future::join_all;
use imbl::OrdMap;
use tonic::{Request, Response, Status};
use wire::import_volume_request::Message;
use wire::volume_service_server::VolumeService;

use super::error::{invalid, missing, parse_field, refusal_status, relayed};
use super::kind::{Field, Kind, View, created, if_match, reads, render_condition, text};
use super::stream::{ResponseStream, prefix_errors_with_node};
use super::volume_import::{Import, parse_selection};
use super::{Api, WriteOptions};
use crate::cluster::{RpcResult, try_call};

/// Timeout for fetching volume usage from a node while listing volumes. Short, because the list is
/// useful without the usage.
const USAGE_TIMEOUT: Duration = Duration::from_secs(1);

impl VolumeService for Api {
    type ExportVolumeStream = ResponseStream<wire::Chunk>;
    type RestoreVolumeStream = ResponseStream<wire::RestoreVolumeResponse>;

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
        let source = self.locate_export(&request.into_inner().name).await?;
        for volume in &source.volumes {
            let detail = format!("from {}", source.node);
            self.audit_access(format!("volume/{}", volume.id), "Export", detail).await?;
        }

        self.stream_export(source).await.map(Response::new)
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

        let (task, id) = parse_selection(&name, "name")?;
        self.authorize(&[format!("volume/{name}")], "").await?;
        let number = digest(self.cluster.new_request_id().as_bytes());
        let import = Import::plan(&self.snapshot().await?, task, id, number)?;

        let chunks = file.map(to_chunk);
        let items = self.import(import, chunks, WriteOptions::default()).await?;
        Ok(Response::new(wire::ImportVolumeResponse { items }))
    }

    async fn restore_volume(
        &self,
        request: Request<wire::RestoreVolumeRequest>,
    ) -> RpcResult<Self::RestoreVolumeStream> {
        self.restore_backup(request.into_inner()).await
    }
}

/// The volumes to export, and the node that holds them.
struct ExportSource {
    node: NodeName,
    address: SocketAddr,
    volumes: Vec<Volume>,
}

impl Api {
    /// Streams a snapshot of a task's volumes. Unlike a user's export, this records no access to
    /// each volume.
    pub(crate) async fn export_for_backup(
        &self,
        task: &str,
    ) -> Result<ResponseStream<wire::Chunk>, Status> {
        let source = self.locate_export(task).await?;
        self.stream_export(source).await
    }

    /// Authorizes the export of a volume, or of all volumes of a task, and finds them.
    async fn locate_export(&self, name: &str) -> Result<ExportSource, Status> {
        let (task, id) = parse_selection(name, "name")?;
        self.authorize(&[format!("volume/{name}")], "").await?;
        let found = self.read(|state| locate_volumes(state, &task, id.as_ref())).await?;
        found.map_err(refusal_status)
    }

    /// Streams a snapshot of volumes from their node.
    async fn stream_export(
        &self,
        source: ExportSource,
    ) -> Result<ResponseStream<wire::Chunk>, Status> {
        let ExportSource { node, address, volumes } = source;
        let dirs =
            volumes.iter().map(|volume| (volume.id.base_name().to_owned(), volume.dir.to_string()));
        let request = internal::ReadVolumesRequest { dirs: dirs.collect() };
        let response = self.agents.stream_client(&node, address)?.export_volume(request).await;
        let chunks = response.map_err(|status| relayed(&status, node.as_str()))?.into_inner();
        Ok(prefix_errors_with_node(chunks, node.to_string()))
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

fn to_chunk(message: Result<wire::ImportVolumeRequest, Status>) -> Result<Bytes, Status> {
    match message?.message {
        Some(Message::Chunk(chunk)) => Ok(chunk),
        Some(Message::Start(_)) | None => Err(invalid("chunk", "is required")),
    }
}

/// Looks up one volume, or all volumes of a task, and the ready node that holds them.
fn locate_volumes(
    state: &State,
    task: &TaskId,
    id: Option<&VolumeId>,
) -> Result<ExportSource, Refusal> {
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
    Ok(ExportSource { node: node.name.clone(), address: node.info.peer_address, volumes })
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
        Change::Volume(Box::new(id.clone()))
    }

    fn affected(state: &State, changes: &BTreeSet<&Change>) -> BTreeSet<VolumeId> {
        let mut touched = BTreeSet::new();
        for change in changes {
            match change {
                Change::Volume(id) => drop(touched.insert(VolumeId::clone(id))),
                Change::Task(task) => {
                    touched.extend(state.volumes().of_slot(task).map(|volume| volume.id.clone()))
                }
                // A volume's replication stops while either of its nodes doesn't respond.
                Change::Node(node) => {
                    let all = state.volumes().records().values();
                    let there =
                        all.filter(|volume| volume.reserving_nodes().any(|one| one == node));
                    touched.extend(there.map(|volume| volume.id.clone()))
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
            replication: conditions::of_replication(view.state, volume)
                .map(|condition| dray_api::summary::of_condition(render_condition(condition))),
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
