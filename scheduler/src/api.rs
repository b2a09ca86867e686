//! The user-facing gRPC API. Each service validates the request, reads or proposes to Raft through
//! [`Cluster`], and converts the cluster state to API messages. Services make no scheduling decisions.
//!
//! Each object kind has one file with its service, its API representation and its watch. To add a kind, add a
//! file and register the service in [`Api::add_to`].

mod agents;
mod audit;
mod balancer;
mod checkpoints;
mod cluster;
mod container_check;
mod containers;
pub mod error;
mod image_progress;
mod images;
mod migrations;
mod nodes;
mod ports;
mod preflight;
mod registries;
mod secrets;
mod stream;
mod tasks;
mod volumes;
mod watch;
mod workloads;

use crate::agents::AgentChannels;
use crate::auth::{nodes_only, users_only};
use crate::cluster::Cluster;
use crate::transfers::ProgressTracker;
use audit::PerUser;
use dray_linux::clock::unix_ms;
use dray_proto::tls::Credentials;
use dray_proto::v1 as wire;
use scheduler_core::{Command, Op, Reply, State, apply};
use tonic::Status;
use tonic::service::RoutesBuilder;
use tonic::service::interceptor::InterceptedService;
use wire::balancer_server::BalancerServer;
use wire::checkpoints_server::CheckpointsServer;
use wire::cluster_server::ClusterServer;
use wire::containers_server::ContainersServer;
use wire::images_server::ImagesServer;
use wire::migrations_server::MigrationsServer;
use wire::node_secrets_server::NodeSecretsServer;
use wire::nodes_server::NodesServer;
use wire::registries_server::RegistriesServer;
use wire::secrets_server::SecretsServer;
use wire::tasks_server::TasksServer;
use wire::volumes_server::VolumesServer;
use wire::workloads_server::WorkloadsServer;

/// Maximum size of an API request.
const REQUEST_BYTES_MAX: usize = 4 << 20;
/// Maximum size of a request that carries only an object name.
pub const SHORT_REQUEST_BYTES_MAX: usize = 16 << 10;

/// The scheduler's user-facing API server. This one type implements all of its gRPC services.
#[derive(Debug, Clone)]
pub struct Api {
    cluster: Cluster,
    agents: AgentChannels,
    transfers: ProgressTracker,
    /// The user whose request is being served.
    user: Option<String>,
}

impl Api {
    /// Creates the API for a cluster. `credentials` authenticate calls to node agents.
    pub fn new(cluster: Cluster, credentials: Credentials, transfers: ProgressTracker) -> Api {
        Api { cluster, agents: AgentChannels::new(credentials), transfers, user: None }
    }

    /// Registers all API services. Only users may call them, except `NodeSecrets`, which only nodes may call.
    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        macro_rules! add {
            ($($server:ident),+) => {$(
                let serve = |api| $server::new(api).max_decoding_message_size(REQUEST_BYTES_MAX);
                let server = PerUser { api: self.clone(), serve };
                routes.add_service(InterceptedService::new(server, users_only));
            )+};
        }
        add!(WorkloadsServer, TasksServer, NodesServer, MigrationsServer, ImagesServer, CheckpointsServer);
        add!(ClusterServer, ContainersServer, VolumesServer, RegistriesServer, SecretsServer, BalancerServer);
        let secrets = NodeSecretsServer::new(self.clone()).max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
        routes.add_service(InterceptedService::new(secrets, nodes_only));
    }

    /// Performs a linearizable read of the cluster state.
    async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        self.cluster.read_barrier().await?;
        Ok(self.cluster.handle().view(read))
    }

    /// Reads the cluster state for a list request. If the request sets `last_known`, serves a possibly stale
    /// local read that needs no Raft leader.
    async fn read_list<T>(
        &self,
        request: &wire::ListRequest,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, Status> {
        if request.last_known { Ok(self.cluster.handle().view(read)) } else { self.read(read).await }
    }

    /// Proposes `op` to Raft, then calls `read` on the resulting cluster state. With `validate_only`,
    /// performs a dry run on a copy of the state.
    async fn write<T>(
        &self,
        op: Op,
        options: WriteOptions,
        read: impl FnOnce(&State, Reply) -> T,
    ) -> Result<T, Status> {
        if options.validate_only {
            return dry_run(self.read(State::clone).await?, op, read);
        }
        let request_id = Some(options.request_id).filter(|id| !id.is_empty());
        let request_id = request_id.unwrap_or_else(|| self.cluster.new_request_id());
        let reply = self.cluster.propose(op, request_id, self.user.clone()).await?;
        Ok(self.cluster.handle().view(|state| read(state, reply)))
    }
}

/// Applies `op` to a copy of the cluster state, bypassing Raft, and calls `read` on the result.
fn dry_run<T>(mut state: State, op: Op, read: impl FnOnce(&State, Reply) -> T) -> Result<T, Status> {
    let next = state.applied() + 1;
    let outcome = apply(&mut state, next, &Command::new(unix_ms(), op));
    let reply = outcome.result.map_err(error::refusal_status)?;
    Ok(read(&state, reply))
}

/// Options common to all mutating requests.
#[derive(Clone)]
struct WriteOptions {
    request_id: String,
    validate_only: bool,
}

/// Returns the error for an API object that was deleted after a request wrote it, but before it could be read
/// back for the response.
fn concurrently_deleted(what: &str) -> Status {
    Status::aborted(format!("the request succeeded, but {what} was deleted right afterwards"))
}
