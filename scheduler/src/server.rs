//! The scheduler's gRPC listeners: TCP with mutual TLS for all clients, and a Unix socket for the machine's
//! root user.

use crate::api::{Api, SHORT_REQUEST_BYTES_MAX};
use crate::auth::nodes_only;
use crate::cluster::Cluster;
use crate::endpoints::EndpointsService;
use crate::schedulers::RaftService;
use crate::session::SessionService;
use crate::session_registry::SessionRegistry;
use crate::transfers::ProgressTracker;
use anyhow::{Context, Result, bail};
use dray_proto::accept::AcceptQueues;
use dray_proto::tls::Credentials;
use dray_proto::v1::DESCRIPTORS;
use std::fs::Permissions;
use std::future::Future;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_stream::wrappers::{ReceiverStream, UnixListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Routes, RoutesBuilder};
use tonic::transport::Server;

/// Maximum number of concurrent RPCs per connection, including streaming RPCs.
const STREAMS_MAX: u32 = 1024;
/// HTTP/2 keepalive interval and timeout. An unresponsive peer is disconnected after twice this time.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// Size of the TCP listen backlog.
const LISTEN_BACKLOG: u32 = 4096;

/// The dependencies of the scheduler's gRPC services.
pub struct Services {
    /// The replicated cluster state.
    pub cluster: Cluster,
    /// The registry of agent sessions.
    pub sessions: SessionRegistry,
    /// Progress of running migrations.
    pub transfers: ProgressTracker,
    /// The service that streams endpoint locations to nodes.
    pub endpoints: EndpointsService,
    /// TLS credentials for serving and for calls to agents.
    pub credentials: Credentials,
}

impl Services {
    /// Serves gRPC on TCP until `stop` is canceled. Other schedulers are served on `raft_runtime`, so they
    /// don't queue behind thousands of nodes.
    ///
    /// # Errors
    /// Fails if the address can't be bound.
    pub fn serve_tcp(
        &self,
        listen: SocketAddr,
        raft_runtime: &Handle,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = Result<()>> + Send + 'static> {
        let (schedulers, from_schedulers) = mpsc::channel(1);
        let (others, from_others) = mpsc::channel(1);
        let queues = AcceptQueues { schedulers, others };
        let listener = listen_on(listen).with_context(|| format!("failed to listen on {listen}"))?;
        let accepting = self.credentials.accept(listener, queues).context("failed to set up TLS")?;
        let mut builder = self.user_routes()?;
        let (cluster, transfers) = (|| self.cluster.clone(), || self.transfers.clone());
        let sessions =
            SessionService { cluster: cluster(), sessions: self.sessions.clone(), transfers: transfers() };
        builder.add_service(InterceptedService::new(sessions.server(), nodes_only));
        builder.add_service(RaftService { cluster: cluster(), transfers: transfers() }.server());
        builder.add_service(InterceptedService::new(self.endpoints.server(), nodes_only));
        let routes = builder.routes();
        let serve = |callers| {
            let served = server().add_routes(routes.clone());
            served.serve_with_incoming_shutdown(ReceiverStream::new(callers), stop.clone().cancelled_owned())
        };
        let (to_schedulers, to_others) = (raft_runtime.spawn(serve(from_schedulers)), serve(from_others));
        Ok(async move {
            tokio::select! {
                served = to_others => served.context("failed to serve TCP connections")?,
                () = accepting => {}
            }
            to_schedulers.await?.context("failed to serve connections from other schedulers")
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
    ) -> Result<impl Future<Output = Result<()>> + Send + 'static> {
        let incoming = UnixListenerStream::new(bind(path)?);
        let routes = self.user_routes()?.routes();
        let serving =
            server().add_routes(routes).serve_with_incoming_shutdown(incoming, stop.cancelled_owned());
        Ok(async move { serving.await.context("failed to serve the Unix socket") })
    }

    /// Returns the routes for the user API, gRPC health checks and reflection.
    fn user_routes(&self) -> Result<RoutesBuilder> {
        let mut builder = Routes::builder();
        // The health status never changes, so the reporter isn't needed.
        let (_, health) = tonic_health::server::health_reporter();
        let reflection = tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(DESCRIPTORS)
            .build_v1()
            .context("failed to set up gRPC reflection")?;
        builder.add_service(health.max_decoding_message_size(SHORT_REQUEST_BYTES_MAX));
        builder.add_service(reflection.max_decoding_message_size(SHORT_REQUEST_BYTES_MAX));
        let (cluster, transfers) = (self.cluster.clone(), self.transfers.clone());
        Api::new(cluster, self.credentials.clone(), transfers).add_to(&mut builder);
        Ok(builder)
    }
}

fn server() -> Server {
    Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_keepalive_interval(Some(KEEPALIVE))
        .http2_keepalive_timeout(Some(KEEPALIVE))
        .initial_stream_window_size(8 << 20)
        .initial_connection_window_size(16 << 20)
}

/// Binds a TCP listener with a backlog for thousands of nodes connecting at once.
fn listen_on(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(LISTEN_BACKLOG)
}

/// Binds the Unix socket, replacing a stale one. The socket is created under a temporary name, so it never
/// appears with the wrong permissions.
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
    let listener =
        UnixListener::bind(&new).with_context(|| format!("failed to listen on {}", new.display()))?;
    std::fs::set_permissions(&new, Permissions::from_mode(0o600))
        .and_then(|()| std::fs::rename(&new, path))
        .with_context(|| format!("failed to create socket {}", path.display()))?;
    Ok(listener)
}
