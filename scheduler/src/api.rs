//! The user's API. Every service here checks what came over the wire, reads
//! or proposes through [`Cluster`], and renders the state; none of them
//! decides anything.
//!
//! Each kind of object has one file: its service, how users see an object, and what a watch sends of it. A new kind is a new
//! file, and one name in [`Api::add_to`].

mod agents;
mod audit;
mod balancer;
mod checkpoints;
mod cluster;
mod containers;
pub mod error;
mod fetching;
mod images;
mod migrations;
mod nodes;
mod ports;
mod preflight;
mod registries;
mod secrets;
mod startable;
mod stream;
mod tasks;
mod volumes;
mod watch;
mod workloads;

use crate::agents::Agents;
use crate::auth::{nodes_only, users_only};
use crate::cluster::Cluster;
use crate::transfers::Transfers;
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

/// Most bytes of one request.
const REQUEST_MAX: usize = 4 << 20;
/// Most bytes of a request that only names something.
pub const SHORT_REQUEST_MAX: usize = 16 << 10;

/// What every service of the API works with.
#[derive(Debug, Clone)]
pub struct Api {
    cluster: Cluster,
    agents: Agents,
    transfers: Transfers,
    /// The user whose request is being served.
    user: Option<String>,
}

impl Api {
    /// The API over a cluster; `credentials` are for the agents.
    pub fn new(cluster: Cluster, credentials: Credentials, transfers: Transfers) -> Api {
        Api { cluster, agents: Agents::new(credentials), transfers, user: None }
    }

    /// Adds all services. They are for users only, but for the one from which nodes fetch secrets.
    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        macro_rules! add {
            ($($server:ident),+) => {$(
                let serve = |api| $server::new(api).max_decoding_message_size(REQUEST_MAX);
                let server = PerUser { api: self.clone(), serve };
                routes.add_service(InterceptedService::new(server, users_only));
            )+};
        }
        add!(WorkloadsServer, TasksServer, NodesServer, MigrationsServer, ImagesServer, CheckpointsServer);
        add!(ClusterServer, ContainersServer, VolumesServer, RegistriesServer, SecretsServer, BalancerServer);
        let secrets = NodeSecretsServer::new(self.clone()).max_decoding_message_size(SHORT_REQUEST_MAX);
        routes.add_service(InterceptedService::new(secrets, nodes_only));
    }

    /// Reads the state as of now or later.
    async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        self.cluster.settle().await?;
        Ok(self.cluster.handle().view(read))
    }

    /// Reads the state for a list. A caller who is content with what is last known needs no leader.
    async fn read_list<T>(
        &self,
        request: &wire::ListRequest,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, Status> {
        if request.last_known { Ok(self.cluster.handle().view(read)) } else { self.read(read).await }
    }

    /// Writes and then reads; with `validate_only`, in a copy of the state
    /// that is thrown away.
    async fn write<T>(
        &self,
        op: Op,
        options: WriteOptions,
        read: impl FnOnce(&State, Reply) -> T,
    ) -> Result<T, Status> {
        if options.validate_only {
            return rehearse(self.read(State::clone).await?, op, read);
        }
        let request_id = Some(options.request_id).filter(|id| !id.is_empty());
        let request_id = request_id.unwrap_or_else(|| self.cluster.new_request_id());
        let accepted = self.cluster.propose(op, Some(request_id), self.user.clone()).await?;
        Ok(self.cluster.handle().view(|state| read(state, accepted.reply)))
    }
}

/// Writes to a copy of the state, and then reads that copy.
fn rehearse<T>(mut state: State, op: Op, read: impl FnOnce(&State, Reply) -> T) -> Result<T, Status> {
    let next = state.applied() + 1;
    let outcome = apply(&mut state, next, &Command::new(unix_ms(), op));
    let reply = outcome.result.map_err(error::of_refusal)?;
    Ok(read(&state, reply))
}

/// What every mutation takes.
#[derive(Clone)]
struct WriteOptions {
    request_id: String,
    validate_only: bool,
}

/// An object that was written a moment ago and is gone already.
fn gone(what: &str) -> Status {
    Status::aborted(format!("{what} was removed meanwhile"))
}
