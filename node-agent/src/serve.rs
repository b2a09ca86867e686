//! The agent's gRPC server for other agents and the schedulers. This file, [`containers`] and
//! [`node_images`] list every RPC and who may call it.

mod checkpoint;
mod containers;
mod cost;
mod exec;
mod forward;
mod image;
mod inspection;
mod logs;
mod maintenance;
mod node_images;
mod offer;
mod pipes;
mod preflight;
mod selected;
mod threads;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_model::NodeName;
use dray_model::ids::InstanceId;
use dray_pki::connect::{AGENT_SILENCE_TIMEOUT, BULK_PING_TIMEOUT, detect_dead_peer};
use dray_pki::tls::Peer as Caller;
use dray_proto::internal::node_container_service_server::NodeContainerServiceServer;
use dray_proto::internal::node_image_service_server::NodeImageServiceServer;
use dray_proto::internal::peer_service_server::{PeerService, PeerServiceServer};
use dray_proto::internal::{
    CheckContainerRequest, CheckContainerResponse, ConnectionsRequest, ContactRequest,
    ContactResponse, FetchCheckpointRequest, HasFloatingIpRequest, HasFloatingIpResponse,
    InspectIngressRequest, InspectIngressResponse, ListeningPortsRequest, ListeningPortsResponse,
    MeasureVolumesRequest, MeasureVolumesResponse, MigrateRequest, MigrateResponse, OfferRequest,
    OfferResponse, PagesRequest, PagesResponse, PreflightRequest, PreflightResponse,
    ReadVolumesRequest, ReplicateVolumeRequest, ReplicateVolumeResponse, RunCommandRequest,
    RunCommandResponse, StoreVolumeRequest, StoreVolumeResponse, StoredImages,
    YieldFloatingIpRequest, YieldFloatingIpResponse,
};
use dray_proto::json::from_json;
use dray_proto::messages::StoredCheckpoint;
use dray_proto::rpc::Streaming;
use dray_proto::v1::{
    Chunk, ExecRequest, ExecResponse, ForwardRequest, ForwardResponse, ImportCheckpointRequest,
    ImportImageRequest, ListConnectionsResponse, LogsRequest, LogsResponse, TaskConnections,
};
use tokio::net::TcpListener;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status};

use crate::contact::LeaderContact;
use crate::handle::NodeHandle;
use crate::instance::InstanceContainer;
use crate::lifecycle;
use crate::machine::Machine;
use crate::monitoring::metrics;
use crate::monitoring::usage::RecentSamples;
use crate::network::floating_ips::FloatingIps;
use crate::network::policy::PolicyEnforcer;
use crate::probe::ProbeLocks;
use crate::receive::{self, MigrationTarget};
use crate::rpc::{self, ResponseStream};
use crate::send::{self, MigrationSource};
use crate::storage::checkpoint::Checkpoints;
use crate::storage::images::Images;
use crate::storage::volumes::{self, VolumeService};

/// Maximum size of a gRPC message, in bytes. Eight times a migration's chunk, which leaves a margin
/// for the fields around it.
const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of concurrent RPCs per connection. A scheduler multiplexes all users' log and
/// exec streams over one connection. Far more than one node's users are expected to open.
const MAX_CONCURRENT_STREAMS: u32 = 2048;

/// Implements the agent's gRPC services. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct AgentService {
    pub(crate) machine: Machine,
    pub(crate) node: NodeHandle,
    pub(crate) contact: Arc<LeaderContact>,
    pub(crate) floating_ips: FloatingIps,
    pub(crate) policy: PolicyEnforcer,
    pub(crate) images: Images,
    pub(crate) checkpoints: Checkpoints,
    pub(crate) volumes: VolumeService,
    pub(crate) source: MigrationSource,
    pub(crate) target: MigrationTarget,
    pub(crate) probe_locks: ProbeLocks,
    pub(crate) samples: RecentSamples,
    pub(crate) sent_signals: containers::SentSignals,
}

/// Runs the gRPC server for the lifetime of the agent.
pub(crate) async fn serve(agent: AgentService) -> Result<()> {
    let listen = agent.machine.config.listen;
    let listener =
        TcpListener::bind(listen).await.with_context(|| format!("failed to listen on {listen}"))?;
    // Agents and schedulers get the gRPC services. All other clients get only the metrics.
    let (daemons, non_daemons) = agent.machine.credentials.incoming(listener);
    tokio::spawn(metrics::serve(
        agent.machine.clone(),
        agent.node.clone(),
        agent.contact.clone(),
        non_daemons,
    ));

    // A migration's page stream arrives on the same port, but isn't gRPC.
    let page_streams = agent.target.page_streams.clone();
    let daemons = daemons.filter_map(move |accepted| match accepted {
        Ok(connection) if connection.is_page_stream() => {
            tokio::spawn(page_streams.clone().accept(connection));
            None
        }
        Ok(connection) => match detect_dead_peer(&connection, AGENT_SILENCE_TIMEOUT) {
            Ok(()) => Some(Ok(connection)),
            Err(error) => {
                tracing::warn!("failed to set up an accepted connection: {error}");
                None
            }
        },
        Err(error) => Some(Err(error)),
    });

    let service = PeerServiceServer::new(agent.clone())
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
    tonic::transport::Server::builder()
        .trace_fn(|request| tracing::debug_span!("request", call = request.uri().path()))
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        .http2_keepalive_interval(Some(Duration::from_secs(3)))
        .http2_keepalive_timeout(Some(BULK_PING_TIMEOUT))
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
        // The default of 16 KiB would make a migration do one write per 16 KiB.
        .max_frame_size(256 << 10)
        .add_service(service)
        .add_service(NodeImageServiceServer::new(agent.clone()))
        .add_service(NodeContainerServiceServer::new(agent))
        .serve_with_incoming(daemons)
        .await
        .with_context(|| format!("gRPC server on {listen} failed"))
}

type RpcResult<T> = Result<Response<T>, Status>;

/// Fails unless the caller is a scheduler.
fn require_scheduler<T>(request: &Request<T>) -> Result<(), Status> {
    match Caller::of_request(request)? {
        Caller::Scheduler(_) => Ok(()),
        other @ (Caller::Node(_) | Caller::User(_)) => Err(refuse(&other)),
    }
}

/// Returns the calling node's name. Fails unless the caller is a node agent.
fn require_node<T>(request: &Request<T>) -> Result<NodeName, Status> {
    match Caller::of_request(request)? {
        Caller::Node(name) => Ok(name),
        other @ (Caller::Scheduler(_) | Caller::User(_)) => Err(refuse(&other)),
    }
}

fn refuse(caller: &Caller) -> Status {
    Status::permission_denied(format!("{caller} is not allowed to call this node agent RPC"))
}

impl PeerService for AgentService {
    type MigrateStream = ResponseStream<MigrateResponse>;
    type MigrateMemoryStream = ResponseStream<MigrateResponse>;
    type PagesStream = ResponseStream<PagesResponse>;
    type FetchCheckpointStream = ResponseStream<Chunk>;
    type ExportCheckpointStream = ResponseStream<Chunk>;
    type ReplicateVolumeStream = ResponseStream<ReplicateVolumeResponse>;
    type ExportVolumeStream = ResponseStream<Chunk>;
    type LogsStream = ResponseStream<LogsResponse>;
    type ExecStream = ResponseStream<ExecResponse>;
    type ForwardStream = ResponseStream<ForwardResponse>;

    async fn migrate(
        &self,
        request: Request<Streaming<MigrateRequest>>,
    ) -> RpcResult<Self::MigrateStream> {
        let source = require_node(&request)?;
        receive::receive(self.target.clone(), source, request.into_inner()).await.map(Response::new)
    }

    async fn migrate_memory(
        &self,
        request: Request<Streaming<MigrateRequest>>,
    ) -> RpcResult<Self::MigrateMemoryStream> {
        let source = require_node(&request)?;
        receive::receive_memory_stream(self.target.clone(), source, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn pages(
        &self,
        request: Request<Streaming<PagesRequest>>,
    ) -> RpcResult<Self::PagesStream> {
        let target = require_node(&request)?;
        send::serve_pages(self.source.clone(), target, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> RpcResult<StoredImages> {
        require_scheduler(&request)?;
        image::import(&self.images, request.into_inner()).await.map(Response::new)
    }

    async fn fetch_checkpoint(
        &self,
        request: Request<FetchCheckpointRequest>,
    ) -> RpcResult<Self::FetchCheckpointStream> {
        let reader = require_node(&request)?;
        checkpoint::fetch(&self.checkpoints, &reader, request.get_ref()).map(Response::new)
    }

    async fn export_checkpoint(
        &self,
        request: Request<FetchCheckpointRequest>,
    ) -> RpcResult<Self::ExportCheckpointStream> {
        require_scheduler(&request)?;
        checkpoint::export(&self.checkpoints, request.get_ref()).await.map(Response::new)
    }

    async fn import_checkpoint(
        &self,
        request: Request<Streaming<ImportCheckpointRequest>>,
    ) -> RpcResult<StoredCheckpoint> {
        require_scheduler(&request)?;
        checkpoint::import(&self.checkpoints, request).await.map(Response::new)
    }

    async fn replicate_volume(
        &self,
        request: Request<Streaming<ReplicateVolumeRequest>>,
    ) -> RpcResult<Self::ReplicateVolumeStream> {
        let source = require_node(&request)?;
        volumes::receive(self.volumes.clone(), source, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn export_volume(
        &self,
        request: Request<ReadVolumesRequest>,
    ) -> RpcResult<Self::ExportVolumeStream> {
        require_scheduler(&request)?;
        let parse = |(name, dir): (String, String)| Some((name, dir.parse().ok()?));
        let dirs: Option<_> = request.into_inner().dirs.into_iter().map(parse).collect();
        let dirs =
            dirs.ok_or_else(|| Status::internal("invalid volume name in the export request"))?;
        Ok(Response::new(volumes::export(self.volumes.clone(), dirs)))
    }

    async fn measure_volumes(
        &self,
        request: Request<MeasureVolumesRequest>,
    ) -> RpcResult<MeasureVolumesResponse> {
        require_scheduler(&request)?;
        let dirs = request.into_inner().dirs;
        let measured =
            self.machine.blocking(move |machine| Ok(volumes::measure(machine, dirs))).await;
        measured.map(Response::new).map_err(rpc::internal)
    }

    async fn import_volume(
        &self,
        request: Request<Streaming<StoreVolumeRequest>>,
    ) -> RpcResult<StoreVolumeResponse> {
        require_scheduler(&request)?;
        volumes::import(&self.volumes, request.into_inner()).await.map(Response::new)
    }

    async fn logs(&self, request: Request<LogsRequest>) -> RpcResult<Self::LogsStream> {
        require_scheduler(&request)?;
        logs::logs(self.clone(), request.into_inner()).await.map(Response::new)
    }

    async fn exec(&self, request: Request<Streaming<ExecRequest>>) -> RpcResult<Self::ExecStream> {
        require_scheduler(&request)?;
        exec::exec(self.clone(), request.into_inner()).await.map(Response::new)
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> RpcResult<Self::ForwardStream> {
        require_scheduler(&request)?;
        forward::forward(self, request.into_inner()).await.map(Response::new)
    }

    async fn preflight(&self, request: Request<PreflightRequest>) -> RpcResult<PreflightResponse> {
        require_scheduler(&request)?;
        preflight::preflight(&self.source, &self.probe_locks, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn offer(&self, request: Request<OfferRequest>) -> RpcResult<OfferResponse> {
        require_node(&request)?;
        offer::handle_offer(&self.machine, self.node.assignment(), request.into_inner())
            .await
            .map(Response::new)
    }

    async fn check_container(
        &self,
        request: Request<CheckContainerRequest>,
    ) -> RpcResult<CheckContainerResponse> {
        require_scheduler(&request)?;
        let CheckContainerRequest { container, digest } = request.into_inner();
        let container = from_json(&container, "container")?;
        let found = self
            .machine
            .blocking(move |machine| lifecycle::check(machine, &container, &digest))
            .await;
        found.map(Response::new).map_err(rpc::internal)
    }

    async fn connections(
        &self,
        request: Request<ConnectionsRequest>,
    ) -> RpcResult<ListConnectionsResponse> {
        require_scheduler(&request)?;
        if request.get_ref().wait_for_refusal {
            self.policy.wait_for_refusal().await.map_err(rpc::internal)?;
        }

        let counts = self.policy.count_connections(&self.machine).await.map_err(rpc::internal)?;

        // The scheduler replaces each address with the name of its task.
        let items = counts
            .into_iter()
            .map(|(address, count)| TaskConnections { task: address.to_string(), count })
            .collect();
        Ok(Response::new(ListConnectionsResponse { items }))
    }

    async fn listening_ports(
        &self,
        request: Request<ListeningPortsRequest>,
    ) -> RpcResult<ListeningPortsResponse> {
        require_scheduler(&request)?;
        let assignment = self.node.assignment();
        let ports =
            self.machine.blocking(move |machine| machine.listening_ports(&assignment.schedulers));
        ports.await.map(Response::new).map_err(rpc::internal)
    }

    async fn inspect_ingress(
        &self,
        request: Request<InspectIngressRequest>,
    ) -> RpcResult<InspectIngressResponse> {
        require_scheduler(&request)?;
        let InspectIngressRequest { task, status_path, hosts } = request.into_inner();
        let ip = self
            .node
            .assignment()
            .tasks
            .get(&task.parse().map_err(rpc::invalid_argument)?)
            .map(|task| task.ip);
        let ip = ip.ok_or_else(|| Status::not_found(format!("task {task} is not on this node")))?;
        Ok(Response::new(crate::probe::inspect_ingress(ip, &status_path, hosts).await))
    }

    async fn has_floating_ip(
        &self,
        request: Request<HasFloatingIpRequest>,
    ) -> RpcResult<HasFloatingIpResponse> {
        require_scheduler(&request)?;
        let task = request.get_ref().task.parse().map_err(rpc::invalid_argument)?;
        Ok(Response::new(HasFloatingIpResponse { acquired: self.floating_ips.has_acquired(&task) }))
    }

    async fn yield_floating_ip(
        &self,
        request: Request<YieldFloatingIpRequest>,
    ) -> RpcResult<YieldFloatingIpResponse> {
        let target = require_node(&request)?;
        let migration = dray_model::ids::MigrationId(request.get_ref().migration);
        self.floating_ips
            .yield_to(&target, migration)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(Response::new(YieldFloatingIpResponse {}))
    }

    async fn run_command(
        &self,
        request: Request<RunCommandRequest>,
    ) -> RpcResult<RunCommandResponse> {
        require_scheduler(&request)?;
        let run = move |machine: &Machine| maintenance::run_command(machine, request.get_ref());
        self.machine.blocking(run).await.map(Response::new).map_err(rpc::internal)
    }

    async fn contact(&self, request: Request<ContactRequest>) -> RpcResult<ContactResponse> {
        require_node(&request)?;
        Ok(Response::new(ContactResponse { silence_ms: self.contact.silence_ms() }))
    }
}

/// Looks up one of a task's containers on this node by name. An empty name selects the main
/// container.
fn find_container(
    agent: &AgentService,
    id: &InstanceId,
    name: &str,
) -> Result<InstanceContainer, Status> {
    if name.is_empty() {
        return Ok(InstanceContainer::main(id));
    }
    let found = agent.node.task(id).and_then(|task| InstanceContainer::named(id, &task, name));
    found.map(|(member, _)| member).map_err(|error| Status::not_found(format!("{error:#}")))
}
