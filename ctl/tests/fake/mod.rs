//! A fake scheduler that serves scripted responses on a Unix socket.

#![expect(clippy::unwrap_used, reason = "a test that can't be set up must fail")]

mod registries;

use dray_proto::v1 as wire;
use dray_proto::v1::balancer_server::{Balancer, BalancerServer};
use dray_proto::v1::cluster_server::{Cluster, ClusterServer};
use dray_proto::v1::migrations_server::{Migrations, MigrationsServer};
use dray_proto::v1::nodes_server::{Nodes, NodesServer};
use dray_proto::v1::registries_server::RegistriesServer;
use dray_proto::v1::tasks_server::{Tasks, TasksServer};
use dray_proto::v1::workloads_server::{Workloads, WorkloadsServer};
use futures::stream::{self, BoxStream, StreamExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

/// A scripted handler for a unary RPC.
type Handler<Q, A> = Box<dyn Fn(Q) -> Result<A, Status> + Send + Sync>;
/// A scripted handler for a streaming RPC. The stream breaks if its last item is an error.
type StreamHandler<Q, A> = Box<dyn Fn(Q) -> Vec<Result<A, Status>> + Send + Sync>;

/// The RPC handlers of a fake scheduler. RPCs without a handler return `Unimplemented`.
pub(crate) struct Script {
    pub(crate) apply: Handler<wire::ApplyWorkloadRequest, wire::ApplyWorkloadResponse>,
    pub(crate) delete: Handler<wire::DeleteWorkloadRequest, wire::Workload>,
    pub(crate) drain: Handler<wire::NodeRequest, wire::DrainResponse>,
    pub(crate) create_migration: Handler<wire::CreateMigrationRequest, wire::Migration>,
    pub(crate) create_group: Handler<wire::CreateMigrationGroupRequest, wire::ListMigrationsResponse>,
    pub(crate) preflight: Handler<wire::CreateMigrationRequest, wire::PreflightMigrationResponse>,
    pub(crate) rebalance: Handler<wire::RebalanceRequest, wire::RebalanceResponse>,
    pub(crate) watch: StreamHandler<wire::WatchRequest, wire::WatchResponse>,
    pub(crate) events: Handler<wire::ListRequest, wire::ListEventsResponse>,
    pub(crate) logs: StreamHandler<wire::LogsRequest, wire::LogsResponse>,
    pub(crate) task: Handler<wire::GetRequest, wire::Task>,
    pub(crate) status: Handler<wire::StatusRequest, wire::StatusResponse>,
    pub(crate) workloads: Handler<wire::ListRequest, wire::ListWorkloadsResponse>,
    pub(crate) tasks: Handler<wire::ListRequest, wire::ListTasksResponse>,
    pub(crate) migrations: Handler<wire::ListRequest, wire::ListMigrationsResponse>,
}

impl Default for Script {
    fn default() -> Script {
        Script {
            apply: Box::new(|_| unimplemented()),
            delete: Box::new(|_| unimplemented()),
            drain: Box::new(|_| unimplemented()),
            create_migration: Box::new(|_| unimplemented()),
            create_group: Box::new(|_| unimplemented()),
            preflight: Box::new(|_| unimplemented()),
            rebalance: Box::new(|_| unimplemented()),
            watch: Box::new(|_| vec![unimplemented()]),
            events: Box::new(|_| unimplemented()),
            logs: Box::new(|_| vec![unimplemented()]),
            task: Box::new(|_| unimplemented()),
            status: Box::new(|_| unimplemented()),
            workloads: Box::new(|_| unimplemented()),
            tasks: Box::new(|_| unimplemented()),
            migrations: Box::new(|_| unimplemented()),
        }
    }
}

fn unimplemented<T>() -> Result<T, Status> {
    Err(Status::unimplemented("not scripted in this test"))
}

/// A set of fake schedulers, with sockets laid out as in a `clusterctl local` directory.
pub(crate) struct Schedulers {
    runtime: tokio::runtime::Runtime,
    dir: tempfile::TempDir,
    count: usize,
    mute: Vec<std::os::unix::net::UnixListener>,
}

impl Schedulers {
    /// Creates a cluster directory with no schedulers.
    pub(crate) fn new() -> Schedulers {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        Schedulers { runtime, dir: tempfile::tempdir().unwrap(), count: 0, mute: Vec::new() }
    }

    /// Adds a scheduler that responds according to `script`.
    pub(crate) fn with(mut self, script: Script) -> Schedulers {
        let listener = std::os::unix::net::UnixListener::bind(self.next_socket()).unwrap();
        listener.set_nonblocking(true).unwrap();
        let fake = Fake(Arc::new(script));
        self.runtime.spawn(async move {
            let incoming = UnixListenerStream::new(UnixListener::from_std(listener).unwrap());
            let server = Server::builder()
                .add_service(WorkloadsServer::new(fake.clone()))
                .add_service(TasksServer::new(fake.clone()))
                .add_service(MigrationsServer::new(fake.clone()))
                .add_service(BalancerServer::new(fake.clone()))
                .add_service(NodesServer::new(fake.clone()))
                .add_service(RegistriesServer::new(fake.clone()))
                .add_service(ClusterServer::new(fake));
            server.serve_with_incoming(incoming).await
        });
        self
    }

    /// Adds a stale socket that refuses connections.
    pub(crate) fn with_dead_socket(mut self) -> Schedulers {
        drop(std::os::unix::net::UnixListener::bind(self.next_socket()).unwrap());
        self
    }

    /// Adds a socket that accepts connections but never responds.
    pub(crate) fn with_unresponsive_socket(mut self) -> Schedulers {
        let listener = std::os::unix::net::UnixListener::bind(self.next_socket()).unwrap();
        self.mute.push(listener);
        self
    }

    fn next_socket(&mut self) -> PathBuf {
        self.count += 1;
        let dir = self.dir.path().join(format!("scheduler-{}", self.count));
        std::fs::create_dir(&dir).unwrap();
        dir.join("api.sock")
    }

    /// The cluster directory that contains the schedulers' sockets.
    pub(crate) fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Builds a `clusterctl` command that targets these schedulers, with the whitespace-separated arguments
    /// in `line`.
    pub(crate) fn clusterctl(&self, line: &str) -> std::process::Command {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_clusterctl"));
        command.args(line.split_whitespace()).env_clear().env("DRAY_LOCAL_DIR", self.path());
        command.stdin(std::process::Stdio::null());
        command
    }

    /// Runs `clusterctl` and returns its exit code, stdout and stderr.
    pub(crate) fn run(&self, line: &str) -> (i32, String, String) {
        let output = self.clusterctl(line).output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
    }
}

/// A shared list in which a script records values for the test to inspect.
#[derive(Clone, Default)]
pub(crate) struct Recorder<T>(Arc<Mutex<Vec<T>>>);

impl<T: Clone> Recorder<T> {
    pub(crate) fn add(&self, value: T) {
        self.0.lock().unwrap().push(value);
    }

    pub(crate) fn all(&self) -> Vec<T> {
        self.0.lock().unwrap().clone()
    }
}

#[derive(Clone)]
struct Fake(Arc<Script>);

type Stream<T> = BoxStream<'static, Result<T, Status>>;

/// Streams `items`, then keeps the stream open like a watch, unless the last item is an error.
fn streamed<T: Send + 'static>(items: Vec<Result<T, Status>>) -> Result<Response<Stream<T>>, Status> {
    let breaks = items.last().is_some_and(Result::is_err);
    let items = stream::iter(items);
    Ok(Response::new(if breaks { items.boxed() } else { items.chain(stream::pending()).boxed() }))
}

#[tonic::async_trait]
impl Workloads for Fake {
    type WatchStream = Stream<wire::WatchResponse>;

    async fn apply(
        &self,
        request: Request<wire::ApplyWorkloadRequest>,
    ) -> Result<Response<wire::ApplyWorkloadResponse>, Status> {
        (self.0.apply)(request.into_inner()).map(Response::new)
    }

    async fn get(&self, _: Request<wire::GetRequest>) -> Result<Response<wire::Workload>, Status> {
        Err(Status::not_found("there is no such workload"))
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListWorkloadsResponse>, Status> {
        (self.0.workloads)(request.into_inner()).map(Response::new)
    }

    async fn delete(
        &self,
        request: Request<wire::DeleteWorkloadRequest>,
    ) -> Result<Response<wire::Workload>, Status> {
        (self.0.delete)(request.into_inner()).map(Response::new)
    }

    async fn scale(
        &self,
        _: Request<wire::ScaleWorkloadRequest>,
    ) -> Result<Response<wire::Workload>, Status> {
        unimplemented()
    }

    async fn restart(
        &self,
        _: Request<wire::RestartWorkloadRequest>,
    ) -> Result<Response<wire::Workload>, Status> {
        unimplemented()
    }

    async fn undo(&self, _: Request<wire::UndoWorkloadRequest>) -> Result<Response<wire::Workload>, Status> {
        unimplemented()
    }

    async fn pause_update(
        &self,
        _: Request<wire::PauseUpdateRequest>,
    ) -> Result<Response<wire::Workload>, Status> {
        unimplemented()
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        streamed((self.0.watch)(request.into_inner()))
    }
}

#[tonic::async_trait]
impl Tasks for Fake {
    type WatchStream = Stream<wire::WatchResponse>;
    type LogsStream = Stream<wire::LogsResponse>;
    type ExecStream = Stream<wire::ExecResponse>;
    type ForwardStream = Stream<wire::ForwardResponse>;

    async fn get(&self, request: Request<wire::GetRequest>) -> Result<Response<wire::Task>, Status> {
        (self.0.task)(request.into_inner()).map(Response::new)
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListTasksResponse>, Status> {
        (self.0.tasks)(request.into_inner()).map(Response::new)
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        streamed((self.0.watch)(request.into_inner()))
    }

    async fn logs(&self, request: Request<wire::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        let items = (self.0.logs)(request.into_inner());
        Ok(Response::new(stream::iter(items).boxed()))
    }

    /// Echoes the forwarded data back to the client.
    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        use wire::forward_request::Message;
        let responses = request.into_inner().map(|message| {
            let data = match message?.message {
                Some(Message::Data(data)) => data,
                Some(Message::Start(_)) | None => Default::default(),
            };
            Ok(wire::ForwardResponse { data })
        });
        Ok(Response::new(Box::pin(responses)))
    }

    /// A fake shell that prints its TTY settings, echoes its input, and exits on `exit N`.
    async fn exec(
        &self,
        request: Request<Streaming<wire::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        use wire::exec_request::Message;
        let input = request
            .into_inner()
            .filter_map(|message| std::future::ready(message.ok().and_then(|request| request.message)));
        let output = input.filter_map(|message| {
            std::future::ready(match message {
                Message::Start(start) => {
                    let size = start.size.map(|size| format!("{}x{}", size.rows, size.columns));
                    Some(stdout(format!("tty {} {}\n", start.tty, size.unwrap_or_default())))
                }
                Message::Stdin(bytes) => {
                    let text = String::from_utf8_lossy(&bytes).into_owned();
                    Some(match text.trim().strip_prefix("exit ") {
                        Some(code) => wire::exec_response::Message::ExitCode(code.parse().unwrap()),
                        None => stdout(format!("read {text:?}\n")),
                    })
                }
                Message::StdinClosed(_) => Some(wire::exec_response::Message::ExitCode(3)),
                Message::Resize(_) => None,
            })
        });
        let response = |message| Ok(wire::ExecResponse { message: Some(message) });
        Ok(Response::new(output.map(response).boxed()))
    }

    async fn pause(&self, _: Request<wire::PauseTaskRequest>) -> Result<Response<wire::Task>, Status> {
        Err(Status::unimplemented("pause"))
    }
}

fn stdout(text: String) -> wire::exec_response::Message {
    wire::exec_response::Message::Stdout(text.into_bytes().into())
}

#[tonic::async_trait]
impl Migrations for Fake {
    type WatchStream = Stream<wire::WatchResponse>;

    async fn create(
        &self,
        request: Request<wire::CreateMigrationRequest>,
    ) -> Result<Response<wire::Migration>, Status> {
        (self.0.create_migration)(request.into_inner()).map(Response::new)
    }

    async fn create_group(
        &self,
        request: Request<wire::CreateMigrationGroupRequest>,
    ) -> Result<Response<wire::ListMigrationsResponse>, Status> {
        (self.0.create_group)(request.into_inner()).map(Response::new)
    }

    async fn preflight(
        &self,
        request: Request<wire::CreateMigrationRequest>,
    ) -> Result<Response<wire::PreflightMigrationResponse>, Status> {
        (self.0.preflight)(request.into_inner()).map(Response::new)
    }

    async fn get(&self, _: Request<wire::GetRequest>) -> Result<Response<wire::Migration>, Status> {
        unimplemented()
    }

    async fn list(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListMigrationsResponse>, Status> {
        (self.0.migrations)(request.into_inner()).map(Response::new)
    }

    async fn watch(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        streamed((self.0.watch)(request.into_inner()))
    }

    async fn cancel(
        &self,
        _: Request<wire::CancelMigrationRequest>,
    ) -> Result<Response<wire::Migration>, Status> {
        unimplemented()
    }
}

#[tonic::async_trait]
impl Nodes for Fake {
    type WatchStream = Stream<wire::WatchResponse>;

    /// Reports no connections for any node.
    async fn connections(
        &self,
        _: Request<wire::GetRequest>,
    ) -> Result<Response<wire::ConnectionsResponse>, Status> {
        Ok(Response::new(Default::default()))
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> Result<Response<wire::Node>, Status> {
        let name = request.into_inner().name;
        Ok(Response::new(wire::Node { name, draining: true, ..Default::default() }))
    }

    async fn list(&self, _: Request<wire::ListRequest>) -> Result<Response<wire::ListNodesResponse>, Status> {
        unimplemented()
    }

    async fn watch(&self, _: Request<wire::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        unimplemented()
    }

    async fn label(&self, _: Request<wire::LabelNodeRequest>) -> Result<Response<wire::Node>, Status> {
        unimplemented()
    }

    async fn taint(&self, _: Request<wire::TaintNodeRequest>) -> Result<Response<wire::Node>, Status> {
        unimplemented()
    }

    async fn cordon(&self, _: Request<wire::NodeRequest>) -> Result<Response<wire::Node>, Status> {
        unimplemented()
    }

    async fn uncordon(&self, _: Request<wire::NodeRequest>) -> Result<Response<wire::Node>, Status> {
        unimplemented()
    }

    async fn delete(&self, _: Request<wire::DeleteNodeRequest>) -> Result<Response<wire::Node>, Status> {
        unimplemented()
    }

    async fn drain(
        &self,
        request: Request<wire::NodeRequest>,
    ) -> Result<Response<wire::DrainResponse>, Status> {
        (self.0.drain)(request.into_inner()).map(Response::new)
    }
}

#[tonic::async_trait]
impl Cluster for Fake {
    type WatchEventsStream = Stream<wire::WatchResponse>;

    async fn status(
        &self,
        request: Request<wire::StatusRequest>,
    ) -> Result<Response<wire::StatusResponse>, Status> {
        (self.0.status)(request.into_inner()).map(Response::new)
    }

    async fn bootstrap(
        &self,
        _: Request<wire::BootstrapRequest>,
    ) -> Result<Response<wire::BootstrapResponse>, Status> {
        Err(Status::unimplemented("bootstrap"))
    }

    async fn resume(
        &self,
        _: Request<wire::ResumeRequest>,
    ) -> Result<Response<wire::ResumeResponse>, Status> {
        Err(Status::unimplemented("resume"))
    }

    async fn list_events(
        &self,
        request: Request<wire::ListRequest>,
    ) -> Result<Response<wire::ListEventsResponse>, Status> {
        (self.0.events)(request.into_inner()).map(Response::new)
    }

    async fn watch_events(
        &self,
        request: Request<wire::WatchRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        streamed((self.0.watch)(request.into_inner()))
    }
}

#[tonic::async_trait]
impl Balancer for Fake {
    async fn rebalance(
        &self,
        request: Request<wire::RebalanceRequest>,
    ) -> Result<Response<wire::RebalanceResponse>, Status> {
        (self.0.rebalance)(request.into_inner()).map(Response::new)
    }

    async fn get_settings(
        &self,
        _: Request<wire::GetBalancerSettingsRequest>,
    ) -> Result<Response<wire::BalancerSettings>, Status> {
        unimplemented()
    }

    async fn configure(
        &self,
        _: Request<wire::ConfigureBalancerRequest>,
    ) -> Result<Response<wire::BalancerSettings>, Status> {
        unimplemented()
    }

    async fn list_task_usage(
        &self,
        _: Request<wire::ListTaskUsageRequest>,
    ) -> Result<Response<wire::ListTaskUsageResponse>, Status> {
        unimplemented()
    }

    async fn explain(
        &self,
        _: Request<wire::ExplainRequest>,
    ) -> Result<Response<wire::ExplainResponse>, Status> {
        unimplemented()
    }
}
