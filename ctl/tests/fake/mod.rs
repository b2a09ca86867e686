//! A fake scheduler that serves scripted responses on a Unix socket.

#![expect(clippy::unwrap_used, reason = "a test that can't be set up must fail")]

mod service;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use dray_proto::v1 as wire;
use service::Fake;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Status;
use tonic::transport::Server;

/// A scripted handler for a unary RPC.
type Handler<Q, A> = Box<dyn Fn(Q) -> Result<A, Status> + Send + Sync>;
/// A scripted handler for a streaming RPC. The stream breaks if its last item is an error.
type StreamHandler<Q, A> = Box<dyn Fn(Q) -> Vec<Result<A, Status>> + Send + Sync>;

/// The RPC handlers of a fake scheduler. RPCs without a handler return `Unimplemented`.
pub(crate) struct Script {
    pub(crate) apply: Handler<wire::ApplyRequest, Vec<wire::ApplyResponse>>,
    pub(crate) delete: Handler<wire::DeleteWorkloadRequest, wire::Workload>,
    pub(crate) wait_workload: Handler<wire::WaitWorkloadRequest, wire::Workload>,
    pub(crate) drain: Handler<wire::DrainNodeRequest, wire::DrainNodeResponse>,
    pub(crate) connections: Handler<wire::ListConnectionsRequest, wire::ListConnectionsResponse>,
    /// Serves `GetNode`, and `WaitNode` by the first condition.
    pub(crate) node: wire::Node,
    pub(crate) create_migration: Handler<wire::CreateMigrationRequest, wire::Migration>,
    pub(crate) create_group:
        Handler<wire::CreateMigrationGroupRequest, wire::CreateMigrationGroupResponse>,
    pub(crate) preflight:
        Handler<wire::PreflightMigrationRequest, wire::PreflightMigrationResponse>,
    pub(crate) rebalance: Handler<wire::RebalanceRequest, wire::RebalanceResponse>,
    /// Serves the watches of all kinds, whose requests are alike. Each gets the objects of its
    /// kind.
    pub(crate) watch: StreamHandler<wire::WatchTasksRequest, (u64, Watched)>,
    pub(crate) events: Handler<wire::ListEventsRequest, wire::ListEventsResponse>,
    pub(crate) logs: StreamHandler<wire::LogsRequest, wire::LogsResponse>,
    pub(crate) task: Handler<wire::GetTaskRequest, wire::Task>,
    pub(crate) status: Handler<wire::GetClusterRequest, wire::Cluster>,
    pub(crate) workloads: Handler<wire::ListWorkloadsRequest, wire::ListWorkloadsResponse>,
    pub(crate) tasks: Handler<wire::ListTasksRequest, wire::ListTasksResponse>,
    pub(crate) migrations: Handler<wire::ListMigrationsRequest, wire::ListMigrationsResponse>,
    pub(crate) secrets: Handler<wire::ListSecretsRequest, wire::ListSecretsResponse>,
    pub(crate) reveal: Handler<wire::RevealSecretRequest, wire::SecretValues>,
    /// If set, serves all RPCs instead of the handlers: it records them and fails with `NotFound`.
    pub(crate) spy: Option<Recorder<String>>,
}

/// What a scripted watch sends.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "a script has a handful of these")]
pub(crate) enum Watched {
    Workload(wire::Workload),
    Task(wire::Task),
    Migration(wire::Migration),
    Node(wire::Node),
    /// The removal of the object.
    Removed(Box<Watched>),
    Synced,
}

impl Default for Script {
    fn default() -> Script {
        Script {
            apply: Box::new(|_| unimplemented()),
            delete: Box::new(|_| unimplemented()),
            wait_workload: Box::new(|_| unimplemented()),
            drain: Box::new(|_| unimplemented()),
            connections: Box::new(|_| Ok(wire::ListConnectionsResponse::default())),
            node: wire::Node::default(),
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
            secrets: Box::new(|_| unimplemented()),
            reveal: Box::new(|_| unimplemented()),
            spy: None,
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
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        Schedulers { runtime, dir: tempfile::tempdir().unwrap(), count: 0, mute: Vec::new() }
    }

    /// Adds a scheduler that responds according to `script`.
    pub(crate) fn with(mut self, script: Script) -> Schedulers {
        let listener = std::os::unix::net::UnixListener::bind(self.next_socket()).unwrap();
        listener.set_nonblocking(true).unwrap();
        let fake = Fake(Arc::new(script));
        self.runtime.spawn(async move {
            let incoming = UnixListenerStream::new(UnixListener::from_std(listener).unwrap());
            Server::builder().serve_with_incoming(fake, incoming).await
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

    /// Builds a `clusterctl` command that targets these schedulers, with the whitespace-separated
    /// arguments in `line`.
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
