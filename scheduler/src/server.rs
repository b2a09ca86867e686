//! The scheduler's listeners: TCP with TLS for all clients, and a Unix socket for the machine's
//! root user. Both serve gRPC and REST. A client with neither a certificate nor a token gets only
//! the health checks and the console's files, and may join.

mod connections;
mod drain;
mod gate;
mod reflection;

use std::fs::Permissions;
use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state, map_request};
use connections::{Connections, Origin};
use dray_pki::accept::{ACCEPT_RETRY_DELAY, AcceptQueues, AcceptedConnection};
use dray_pki::tls::Credentials;
use gate::Gate;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Routes, RoutesBuilder};
use tonic_health::pb::health_server::HealthServer;
use tonic_health::server::{HealthReporter, HealthService};

use crate::access::audit::AuditLog;
use crate::access::auth::nodes_only;
use crate::api::{Api, SHORT_REQUEST_BYTES_MAX, limits};
use crate::cluster::Cluster;
use crate::cluster::health;
use crate::internal_api::endpoints::EndpointsService;
use crate::internal_api::schedulers::RaftService;
use crate::internal_api::session::SessionService;
use crate::nodes::session_registry::SessionRegistry;
use crate::nodes::transfers::ProgressTracker;

/// Size of the TCP listen backlog. Linux's default `somaxconn`, which caps it anyway. All nodes
/// reconnect at once after a failover.
const LISTEN_BACKLOG: u32 = 4096;

/// The dependencies of the scheduler's gRPC services.
pub struct Services {
    /// The replicated cluster state.
    pub cluster: Cluster,
    /// The user API, which the listeners share with the controllers.
    pub api: Api,
    pub audit: AuditLog,
    /// The registry of agent sessions.
    pub sessions: SessionRegistry,
    /// Progress of running migrations.
    pub transfers: ProgressTracker,
    /// The service that streams endpoint locations to nodes.
    pub endpoints: EndpointsService,
    /// TLS credentials for serving.
    pub credentials: Credentials,
    /// The status that the gRPC health service returns.
    pub health: HealthReporter,
    /// The routes of [`crate::metrics`].
    pub metrics: Router,
}

impl Services {
    /// Serves on TCP until `stop` is canceled. Other schedulers are served on `raft_runtime`, so
    /// they don't queue behind thousands of nodes.
    ///
    /// # Errors
    /// Fails if the address can't be bound.
    pub fn serve_tcp(
        &self,
        listen: SocketAddr,
        raft_runtime: &Handle,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = Result<()>> + Send + 'static> {
        // Accepted connections are sorted into two queues by their certificates: one for
        // schedulers, and one for nodes and everyone else. Both are served the same routes.
        let (schedulers, from_schedulers) = mpsc::channel(1);
        let (others, from_others) = mpsc::channel(1);
        let queues = AcceptQueues { schedulers, nodes: others.clone(), others };
        let listener =
            listen_on(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let accepting = self.credentials.clone().accept(listener, queues);

        let mut builder = self.user_routes();
        self.add_internal_routes(&mut builder);
        let router = self.router(builder);

        let serving_schedulers =
            raft_runtime.spawn(serve_accepted(from_schedulers, router.clone(), stop.clone()));
        let serving_others = serve_accepted(from_others, router, stop);
        Ok(async move {
            tokio::select! {
                () = serving_others => {}
                () = accepting => bail!("the listener on {listen} has failed"),
            }
            serving_schedulers.await.context("failed to serve connections from other schedulers")
        })
    }

    /// Serves the user API on a Unix socket until `stop` is canceled.
    ///
    /// # Errors
    /// Fails if the socket can't be created or is in use by another process.
    pub fn serve_unix(
        &self,
        path: &Path,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = ()> + Send + 'static> {
        let listener = bind(path)?;
        let router = self.router(self.user_routes());
        let mut connections = Connections::new(stop);
        Ok(async move {
            while let Some(accepted) = connections.until_stopped(listener.accept()).await {
                match accepted {
                    // Only root can open the socket.
                    Ok((stream, _)) => connections.serve(stream, router.clone(), Origin::socket()),
                    Err(error) => {
                        tracing::warn!("failed to accept a connection: {error}");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
            connections.close().await;
        })
    }

    /// Returns the gRPC routes for the user API and health checks.
    fn user_routes(&self) -> RoutesBuilder {
        let mut builder = Routes::builder();
        let health = HealthServer::new(HealthService::from_health_reporter(self.health.clone()));
        builder.add_service(health.max_decoding_message_size(SHORT_REQUEST_BYTES_MAX));

        self.api.add_to(&mut builder);

        builder
    }

    /// Adds the gRPC services for nodes and for other schedulers.
    fn add_internal_routes(&self, builder: &mut RoutesBuilder) {
        let sessions = SessionService {
            cluster: self.cluster.clone(),
            sessions: self.sessions.clone(),
            transfers: self.transfers.clone(),
            relays: Default::default(),
        };
        let raft = RaftService {
            cluster: self.cluster.clone(),
            transfers: self.transfers.clone(),
            audit: self.audit.clone(),
        };

        builder.add_service(InterceptedService::new(sessions, nodes_only));
        builder.add_service(raft.server());
        builder.add_service(InterceptedService::new(self.endpoints.server(), nodes_only));
    }

    fn router(&self, grpc: RoutesBuilder) -> Router {
        let grpc = reflection::add_to(grpc.routes().into_axum_router());
        let grpc = grpc.layer(map_request(limits::check_request)).layer(from_fn(gate::supervise));
        let gate = Gate::new(self.cluster.clone(), self.audit.clone());
        let api = dray_rest::router(grpc.into()).merge(self.metrics.clone());
        let public = health::router(self.cluster.clone()).merge(dray_rest::console::router());
        public.merge(api.layer(from_fn_with_state(gate, gate::admit)))
    }
}

/// Serves each accepted connection until `stop` is canceled, and then closes them all.
async fn serve_accepted(
    mut accepted: mpsc::Receiver<AcceptedConnection>,
    router: Router,
    stop: CancellationToken,
) {
    let mut connections = Connections::new(stop);

    while let Some(Ok(stream)) = connections.until_stopped(accepted.recv()).await.flatten() {
        // This fails only if the client has already disconnected.
        let Ok(address) = stream.peer_addr() else { continue };
        let origin = Origin::tls(address, stream.peer().clone());
        connections.serve(stream, router.clone(), origin);
    }

    connections.close().await;
}

/// Binds a TCP listener with a backlog for thousands of nodes connecting at once.
fn listen_on(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Binds the Unix socket, replacing a stale one. The socket is created under a temporary name, so
/// it never appears with the wrong permissions.
fn bind(path: &Path) -> Result<UnixListener> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        bail!("socket {} is in use by another process", path.display());
    }

    let new = PathBuf::from(format!("{}.new", path.display()));
    if let Err(error) = std::fs::remove_file(&new)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        return Err(error).with_context(|| format!("failed to remove {}", new.display()));
    }

    let listener = UnixListener::bind(&new)
        .with_context(|| format!("failed to listen on {}", new.display()))?;
    std::fs::set_permissions(&new, Permissions::from_mode(0o600))
        .and_then(|()| std::fs::rename(&new, path))
        .with_context(|| format!("failed to create socket {}", path.display()))?;

    Ok(listener)
}
