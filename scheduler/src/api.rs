//! The user-facing gRPC API. Each service validates the request, reads or proposes to Raft through
//! [`Cluster`], and converts the cluster state to API messages. Services make no scheduling
//! decisions.
//!
//! Each kind of object has one file with its service and its implementation of `kind::Kind`. To add
//! a kind, add a file and register the service in [`Api::add_to`]. REST calls arrive here as gRPC
//! calls.

mod access;
mod agents;
mod apply;
mod audit_log;
mod backup_schedules;
mod balancer;
mod checkpoints;
mod cluster;
mod compose;
mod container_check;
mod containers;
pub mod error;
mod events;
mod image_progress;
mod images;
mod ingresses;
mod ip_pools;
mod join;
mod kind;
pub mod limits;
mod logs;
mod maintenance;
mod membership;
mod migrations;
mod namespaces;
mod nodes;
mod objects;
mod ports;
mod preflight;
mod pulls;
mod recovery;
mod registries;
mod secrets;
mod stream;
mod tasks;
mod trust;
mod usage;
mod users;
mod viewers;
mod volume_backups;
mod volume_import;
mod volumes;
mod watch;
mod workloads;
mod write;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use access::PerUser;
use dray_pki::tls::Credentials;
use dray_proto::internal::access_service_server::AccessServiceServer;
use dray_proto::internal::node_secret_service_server::NodeSecretServiceServer;
use dray_proto::internal::shutdown_service_server::ShutdownServiceServer;
use dray_proto::v1 as wire;
use dray_scheduler_core::State;
pub use pulls::ImagePuller;
use pulls::PullTurns;
use tonic::Status;
use tonic::service::RoutesBuilder;
use tonic::service::interceptor::InterceptedService;
use volume_backups::Repositories;
use write::WriteOptions;

use crate::access::audit::AuditLog;
use crate::access::auth::nodes_only;
use crate::access::caller::Caller;
use crate::access::share::Turn;
use crate::cluster::Cluster;
use crate::nodes::agents::AgentChannels;
use crate::nodes::transfers::ProgressTracker;

/// Maximum size of an API request: the largest manifests, and the fields around them.
pub const REQUEST_BYTES_MAX: usize = dray_api::manifest::TEXT_BYTES_MAX + SHORT_REQUEST_BYTES_MAX;
/// Maximum size of a request that carries only an object name. Far above the longest name.
pub const SHORT_REQUEST_BYTES_MAX: usize = 16 << 10;

/// The scheduler's user-facing API server. This one type implements all of its gRPC services.
#[derive(Debug, Clone)]
pub struct Api {
    cluster: Cluster,
    agents: AgentChannels,
    transfers: ProgressTracker,
    audit: AuditLog,
    pull_turns: PullTurns,
    repositories: Arc<Repositories>,
    /// The user whose request is being served. `None` in the scheduler's own work, and for nodes.
    caller: Option<Arc<Caller>>,
}

impl Api {
    /// Creates the API for a cluster. `credentials` authenticate calls to node agents, and
    /// `backup_dirs` may contain backup repositories.
    pub fn new(
        cluster: Cluster,
        credentials: Credentials,
        transfers: ProgressTracker,
        audit: AuditLog,
        backup_dirs: Vec<PathBuf>,
    ) -> Api {
        Api {
            cluster,
            agents: AgentChannels::new(credentials),
            transfers,
            audit,
            pull_turns: PullTurns::default(),
            repositories: Arc::new(Repositories::new(backup_dirs)),
            caller: None,
        }
    }

    /// Registers all API services. Only users may call them, except `NodeSecretService`,
    /// `AccessService` and `ShutdownService`, which are for nodes, and `JoinService`, which is for
    /// new machines.
    pub fn add_to(&self, routes: &mut RoutesBuilder) {
        macro_rules! add {
            ($($module:ident::$server:ident),+) => {$(
                let serve = |api| wire::$module::$server::new(api)
                    .max_decoding_message_size(REQUEST_BYTES_MAX);
                routes.add_service(PerUser { api: self.clone(), serve });
            )+};
        }

        add!(
            apply_service_server::ApplyServiceServer,
            backup_schedule_service_server::BackupScheduleServiceServer,
            balancer_service_server::BalancerServiceServer,
            checkpoint_service_server::CheckpointServiceServer,
            cluster_service_server::ClusterServiceServer,
            compose_service_server::ComposeServiceServer,
            config_service_server::ConfigServiceServer,
            container_service_server::ContainerServiceServer,
            event_service_server::EventServiceServer,
            image_service_server::ImageServiceServer,
            ingress_service_server::IngressServiceServer,
            ip_pool_service_server::IpPoolServiceServer,
            maintenance_service_server::MaintenanceServiceServer,
            migration_service_server::MigrationServiceServer,
            namespace_service_server::NamespaceServiceServer,
            node_service_server::NodeServiceServer,
            registry_service_server::RegistryServiceServer,
            secret_service_server::SecretServiceServer,
            task_service_server::TaskServiceServer,
            trust_service_server::TrustServiceServer,
            user_service_server::UserServiceServer,
            volume_service_server::VolumeServiceServer,
            workload_service_server::WorkloadServiceServer
        );

        let secrets = NodeSecretServiceServer::new(self.clone())
            .max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
        routes.add_service(InterceptedService::new(secrets, nodes_only));

        let access = AccessServiceServer::new(self.clone())
            .max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
        routes.add_service(InterceptedService::new(access, nodes_only));

        let shutdown = ShutdownServiceServer::new(self.clone())
            .max_decoding_message_size(SHORT_REQUEST_BYTES_MAX);
        routes.add_service(InterceptedService::new(shutdown, nodes_only));

        routes.add_service(join::server(self.clone()));
    }

    /// Returns the cluster state with all writes that were acknowledged before the call. Copies no
    /// table.
    async fn snapshot(&self) -> Result<State, Status> {
        self.read_barrier().await?;
        Ok(self.stale_snapshot())
    }

    /// Waits until this scheduler has all writes that were acknowledged before the call, and checks
    /// that none of them has revoked the caller's access.
    async fn read_barrier(&self) -> Result<(), Status> {
        self.cluster.read_barrier().await?;
        if let Some(caller) = &self.caller {
            caller.confirm()?;
        }
        Ok(())
    }

    /// Returns this scheduler's state, which needs no leader.
    fn stale_snapshot(&self) -> State {
        self.cluster.handle().view(State::clone)
    }

    /// Performs a linearizable read of the cluster state.
    async fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, Status> {
        Ok(read(&self.snapshot().await?))
    }

    /// Fails if this scheduler has lost its leader for good, so that a long call doesn't serve a
    /// stale state.
    async fn fail_if_cut_off(&self) -> Result<(), Status> {
        if self.cluster.is_cut_off() {
            self.cluster.read_barrier().await?;
        }
        Ok(())
    }

    /// Waits for the caller's turn; see [`crate::access::share`].
    async fn wait_for_turn(&self) -> Option<Turn> {
        self.caller.as_ref()?.wait_for_turn(Duration::ZERO).await
    }

    /// Waits until the caller may cause work elsewhere.
    async fn charge(&self, cost: Duration) {
        if let Some(caller) = &self.caller {
            caller.wait_for_turn(cost).await;
        }
    }

    /// Runs `work` in the caller's turn. Unless it is known to be short, it gets a thread, so that
    /// it stalls no other call.
    async fn compute<T: Send + 'static>(
        &self,
        input_bytes: u64,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.wait_for_turn().await;
        if turn.is_none() && input_bytes <= SHORT_REQUEST_BYTES_MAX as u64 {
            return Ok(work());
        }

        let done = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        done.await.map_err(|_| Status::internal("failed to process the request"))
    }

    /// Like [`Api::compute`], for work that may be long whatever the size of its input.
    async fn compute_on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        self.compute(u64::MAX, work).await
    }
}
