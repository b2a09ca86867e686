//! Tests of the RPCs that a scheduler relays to node agents.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use dray_api::Object;
use dray_model::TaskPhase;
use dray_model::checkpoint::CheckpointFile;
use dray_pki::tls::Credentials;
use dray_proto::messages::{Hello, StoredCheckpoint};
use dray_proto::rpc::Streaming;
use dray_proto::status::{Reason, violations};
use dray_proto::{internal, v1 as wire};
use internal::node_image_service_server::NodeImageServiceServer;
use internal::peer_service_server::{PeerService, PeerServiceServer};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};
use wire::checkpoint_service_client::CheckpointServiceClient;
use wire::container_service_client::ContainerServiceClient;
use wire::exec_request::Message as Input;
use wire::exec_response::Message as Output;
use wire::forward_request::Message as Forwarded;
use wire::image_service_client::ImageServiceClient;
use wire::import_checkpoint_request::Message as CheckpointMessage;
use wire::import_image_request::Message as ImageMessage;
use wire::workload_service_client::WorkloadServiceClient;

use crate::agent::{FakeAgent, hello};
use crate::lab::{TestCluster, get, list, until, workload};

pub(crate) type Boxed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A fake agent `PeerService` that counts its open streams.
#[derive(Clone, Default)]
pub(crate) struct FakePeer {
    open: Arc<AtomicUsize>,
}

/// A guard that counts as one open stream until dropped.
struct OpenStreamGuard(Arc<AtomicUsize>);

impl FakePeer {
    fn opened(&self) -> OpenStreamGuard {
        self.open.fetch_add(1, Ordering::SeqCst);
        OpenStreamGuard(self.open.clone())
    }

    fn count(&self) -> usize {
        self.open.load(Ordering::SeqCst)
    }

    /// Starts serving as node `name`, and returns a `Hello` that advertises the server's address.
    pub(crate) async fn serve(&self, lab: &TestCluster, name: &str) -> Hello {
        let credentials =
            Credentials::load(&lab.certificate(&format!("dray://node/{name}"))).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_address = listener.local_addr().unwrap();
        let mut server = Server::builder();
        let served = server.add_service(PeerServiceServer::new(self.clone()));
        let served = served.add_service(NodeImageServiceServer::new(self.clone()));
        tokio::spawn(served.serve_with_incoming(credentials.incoming(listener).0));

        let mut hello = hello(name);
        hello.info.peer_address = peer_address;
        hello
    }
}

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

pub(crate) fn not_implemented<T>() -> Result<T, Status> {
    Err(Status::unimplemented("not implemented in this test"))
}

impl PeerService for FakePeer {
    type MigrateStream = Boxed<internal::MigrateResponse>;
    type MigrateMemoryStream = Boxed<internal::MigrateResponse>;
    type PagesStream = Boxed<internal::PagesResponse>;
    type FetchCheckpointStream = Boxed<wire::Chunk>;
    type ExportCheckpointStream = Boxed<wire::Chunk>;
    type ReplicateVolumeStream = Boxed<internal::ReplicateVolumeResponse>;
    type ExportVolumeStream = Boxed<wire::Chunk>;
    type LogsStream = Boxed<wire::LogsResponse>;
    type ExecStream = Boxed<wire::ExecResponse>;
    type ForwardStream = Boxed<wire::ForwardResponse>;

    async fn preflight(
        &self,
        _: Request<internal::PreflightRequest>,
    ) -> Result<Response<internal::PreflightResponse>, Status> {
        let blocker = wire::PreflightFinding {
            severity: wire::Severity::Blocker.into(),
            check: "Traced".into(),
            message: "a debugger is attached".into(),
        };

        let estimate = wire::MigrationEstimate { memory_bytes: 4096, ..Default::default() };
        Ok(Response::new(internal::PreflightResponse {
            findings: vec![blocker],
            estimate: Some(estimate),
        }))
    }

    async fn offer(
        &self,
        _: Request<internal::OfferRequest>,
    ) -> Result<Response<internal::OfferResponse>, Status> {
        not_implemented()
    }

    async fn migrate(
        &self,
        _: Request<Streaming<internal::MigrateRequest>>,
    ) -> Result<Response<Self::MigrateStream>, Status> {
        not_implemented()
    }

    async fn migrate_memory(
        &self,
        _: Request<Streaming<internal::MigrateRequest>>,
    ) -> Result<Response<Self::MigrateMemoryStream>, Status> {
        not_implemented()
    }

    async fn pages(
        &self,
        _: Request<Streaming<internal::PagesRequest>>,
    ) -> Result<Response<Self::PagesStream>, Status> {
        not_implemented()
    }

    async fn replicate_volume(
        &self,
        _: Request<Streaming<internal::ReplicateVolumeRequest>>,
    ) -> Result<Response<Self::ReplicateVolumeStream>, Status> {
        not_implemented()
    }

    async fn export_volume(
        &self,
        _: Request<internal::ReadVolumesRequest>,
    ) -> Result<Response<Self::ExportVolumeStream>, Status> {
        not_implemented()
    }

    async fn measure_volumes(
        &self,
        _: Request<internal::MeasureVolumesRequest>,
    ) -> Result<Response<internal::MeasureVolumesResponse>, Status> {
        not_implemented()
    }

    /// Returns the volume `db-0/data`.
    async fn import_volume(
        &self,
        request: Request<Streaming<internal::StoreVolumeRequest>>,
    ) -> Result<Response<internal::StoreVolumeResponse>, Status> {
        let mut parts = request.into_inner();
        while parts.message().await?.is_some() {}
        let volume = internal::StoredVolume {
            name: "db-0/data".into(),
            dir: "db-0.data.1@1".into(),
            size_bytes: 32 << 20,
        };
        Ok(Response::new(internal::StoreVolumeResponse { volumes: vec![volume] }))
    }

    async fn connections(
        &self,
        _: Request<internal::ConnectionsRequest>,
    ) -> Result<Response<wire::ListConnectionsResponse>, Status> {
        not_implemented()
    }

    async fn yield_floating_ip(
        &self,
        _: Request<internal::YieldFloatingIpRequest>,
    ) -> Result<Response<internal::YieldFloatingIpResponse>, Status> {
        Err(Status::unimplemented("only nodes call this"))
    }

    async fn has_floating_ip(
        &self,
        _: Request<internal::HasFloatingIpRequest>,
    ) -> Result<Response<internal::HasFloatingIpResponse>, Status> {
        not_implemented()
    }

    async fn run_command(
        &self,
        _: Request<internal::RunCommandRequest>,
    ) -> Result<Response<internal::RunCommandResponse>, Status> {
        not_implemented()
    }

    async fn inspect_ingress(
        &self,
        _: Request<internal::InspectIngressRequest>,
    ) -> Result<Response<internal::InspectIngressResponse>, Status> {
        not_implemented()
    }

    async fn listening_ports(
        &self,
        _: Request<internal::ListeningPortsRequest>,
    ) -> Result<Response<internal::ListeningPortsResponse>, Status> {
        not_implemented()
    }

    async fn check_container(
        &self,
        _: Request<internal::CheckContainerRequest>,
    ) -> Result<Response<internal::CheckContainerResponse>, Status> {
        not_implemented()
    }

    async fn contact(
        &self,
        _: Request<internal::ContactRequest>,
    ) -> Result<Response<internal::ContactResponse>, Status> {
        not_implemented()
    }

    /// Returns one image with the reference `size:<bytes received>`.
    async fn import_image(
        &self,
        request: Request<Streaming<wire::ImportImageRequest>>,
    ) -> Result<Response<internal::StoredImages>, Status> {
        let mut parts = request.into_inner();
        let mut size = 0;
        while let Some(part) = parts.message().await? {
            if let Some(ImageMessage::Chunk(chunk)) = part.message {
                size += chunk.len();
            }
        }

        let digest = format!("sha256:{}", "1".repeat(64));
        let image = internal::StoredImage {
            reference: format!("size:{size}"),
            digest,
            size_bytes: 7,
            ..Default::default()
        };
        Ok(Response::new(internal::StoredImages { images: vec![image] }))
    }

    async fn fetch_checkpoint(
        &self,
        _: Request<internal::FetchCheckpointRequest>,
    ) -> Result<Response<Self::FetchCheckpointStream>, Status> {
        not_implemented()
    }

    /// Returns the requested name and digest as two chunks.
    async fn export_checkpoint(
        &self,
        request: Request<internal::FetchCheckpointRequest>,
    ) -> Result<Response<Self::ExportCheckpointStream>, Status> {
        let internal::FetchCheckpointRequest { name, digest, .. } = request.into_inner();
        let pieces = [name, digest].map(|text| Ok(wire::Chunk { data: text.into_bytes().into() }));
        Ok(Response::new(Box::pin(tokio_stream::iter(pieces))))
    }

    /// Returns a checkpoint of task `redis-0` whose size is the number of bytes received.
    async fn import_checkpoint(
        &self,
        request: Request<Streaming<wire::ImportCheckpointRequest>>,
    ) -> Result<Response<StoredCheckpoint>, Status> {
        let mut pieces = request.into_inner();
        let mut size_bytes = 0;
        while let Some(piece) = pieces.message().await? {
            if let Some(CheckpointMessage::Chunk(chunk)) = piece.message {
                size_bytes += chunk.len() as u64;
            }
        }

        let spec = dray_api::manifest::check_workload(workload("redis", 1).workload.unwrap())
            .unwrap()
            .spec;
        let subject = serde_json::json!({ "task": "redis-0", "labels": {}, "spec": spec, "revision": 1, "ip": "10.88.0.9" });
        let file = CheckpointFile { digest: "sha256:c".into(), size_bytes, at_ms: 1 };

        Ok(Response::new(StoredCheckpoint {
            subject: serde_json::from_value(subject).unwrap(),
            file,
            stats: Default::default(),
            capabilities: Default::default(),
        }))
    }

    /// Sends one log line, then stays open until the client disconnects.
    ///
    /// The logs of the containers `unreadable` and `removed` end at once if they are followed, and
    /// otherwise fail to open.
    async fn logs(
        &self,
        request: Request<wire::LogsRequest>,
    ) -> Result<Response<Self::LogsStream>, Status> {
        let request = request.into_inner();
        match request.container.as_str() {
            "unreadable" | "removed" if request.follow => {
                let ended: Self::LogsStream = Box::pin(tokio_stream::empty());
                return Ok(Response::new(ended));
            }
            "unreadable" => return Err(Status::unavailable("the agent is restarting")),
            "removed" => return Err(Status::not_found("the task has no container")),
            _ => {}
        }

        let open = self.opened();
        let line = wire::LogLine { text: b"hello".to_vec().into(), ..Default::default() };
        let first = tokio_stream::once(Ok(wire::LogsResponse { lines: vec![line], cursor: None }));
        let stream = first.chain(tokio_stream::pending()).map(move |response| {
            let _held = &open;
            response
        });
        Ok(Response::new(Box::pin(stream)))
    }

    /// Sends `TASK:PORT`, and then echoes the data.
    async fn forward(
        &self,
        request: Request<Streaming<wire::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let echo = |request: wire::ForwardRequest| match request.message.unwrap() {
            Forwarded::Start(start) => format!("{}:{}", start.to, start.port).into(),
            Forwarded::Data(data) => data,
        };
        let echoes = request
            .into_inner()
            .map(move |request| Ok(wire::ForwardResponse { data: echo(request?) }));
        Ok(Response::new(Box::pin(echoes)))
    }

    /// Echoes stdin to stdout, and exits with code 7 when stdin closes.
    async fn exec(
        &self,
        request: Request<Streaming<wire::ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let open = self.opened();
        let mut input = request.into_inner();
        let (output, answers) = mpsc::channel(4);
        tokio::spawn(async move {
            let _held = open;
            while let Ok(Some(message)) = input.message().await {
                if let Some(Input::Stdin(bytes)) = message.message {
                    // Like `yes`, which ends only when the call is cancelled.
                    let flood = wire::ExecResponse {
                        message: Some(Output::Stdout(vec![0; 1 << 20].into())),
                    };
                    while bytes == "yes" && output.send(Ok(flood.clone())).await.is_ok() {}
                    let _ = output
                        .send(Ok(wire::ExecResponse { message: Some(Output::Stdout(bytes)) }))
                        .await;
                }
            }

            let _ =
                output.send(Ok(wire::ExecResponse { message: Some(Output::ExitCode(7)) })).await;
        });

        Ok(Response::new(Box::pin(ReceiverStream::new(answers))))
    }
}

/// Starts a cluster with one task, on a node whose agent is a [`FakePeer`].
async fn with_task() -> (TestCluster, FakePeer, FakeAgent) {
    let lab = TestCluster::start();
    let peer = FakePeer::default();
    let mut agent = FakeAgent::attach_with(&lab, peer.serve(&lab, "node-1").await).await;
    let leader = lab.leader().await;
    WorkloadServiceClient::new(lab.admin(leader)).put_workload(workload("redis", 1)).await.unwrap();

    // A node without a heartbeat for half a second gets no tasks.
    agent.heartbeat(1).await.unwrap();
    agent.until(|assignment| assignment.tasks.len() == 1).await;
    (lab, peer, agent)
}

fn start(task: &str) -> wire::ExecRequest {
    let start =
        wire::ExecStart { task: task.into(), command: vec!["cat".into()], ..Default::default() };
    wire::ExecRequest { message: Some(Input::Start(start)) }
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_is_bidirectional_and_closes_with_either_side() {
    let (lab, peer, _agent) = with_task().await;
    let mut client = ContainerServiceClient::new(lab.admin(lab.follower().await));
    let (input, messages) = mpsc::channel(4);
    input.send(start("redis-0")).await.unwrap();
    let mut output = client.exec(ReceiverStream::new(messages)).await.unwrap().into_inner();
    input.send(wire::ExecRequest { message: Some(Input::Stdin("ping".into())) }).await.unwrap();
    let echo = output.message().await.unwrap().unwrap();
    assert_eq!(echo.message, Some(Output::Stdout("ping".into())));
    drop(input);
    let exit = output.message().await.unwrap().unwrap();
    assert_eq!(exit.message, Some(Output::ExitCode(7)));
    assert_eq!(output.message().await.unwrap(), None);

    let (input, messages) = mpsc::channel(4);
    input.send(start("redis-0")).await.unwrap();
    let output = client.exec(ReceiverStream::new(messages)).await.unwrap();
    assert_eq!(peer.count(), 1);
    drop((input, output));
    until("the agent's side to end", || async { (peer.count() == 0).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn revocation_ends_the_exec_of_a_client_that_does_not_read() {
    let (lab, peer, _agent) = with_task().await;
    lab.put_user("ann", &["operator"]).await;
    let mut client =
        ContainerServiceClient::new(lab.channel_as("dray://user/ann", lab.follower().await));
    let (input, messages) = mpsc::channel(4);
    input.send(start("redis-0")).await.unwrap();

    let _unread = client.exec(ReceiverStream::new(messages)).await.unwrap();
    input.send(wire::ExecRequest { message: Some(Input::Stdin("yes".into())) }).await.unwrap();
    assert_eq!(peer.count(), 1);
    lab.put_user("ann", &[]).await;

    until("the agent's side to end", || async { (peer.count() == 0).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forward_resolves_an_address_and_relays_data() {
    let (lab, _peer, _agent) = with_task().await;
    let channel = lab.admin(lab.follower().await);
    let to = get::<wire::Task>(channel.clone(), "redis-0").await.unwrap().ip;
    let messages =
        [Forwarded::Start(wire::ForwardStart { to, port: 6379 }), Forwarded::Data("ping".into())];
    let input =
        tokio_stream::iter(messages.map(|message| wire::ForwardRequest { message: Some(message) }));
    let mut output =
        ContainerServiceClient::new(channel).forward(input).await.unwrap().into_inner();
    for data in ["redis-0:6379", "ping"] {
        assert_eq!(output.message().await.unwrap().unwrap().data, data);
    }

    assert_eq!(output.message().await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn logs_stream_closes_when_client_disconnects() {
    let (lab, peer, _agent) = with_task().await;
    let mut client = ContainerServiceClient::new(lab.admin(lab.follower().await));
    let request = wire::LogsRequest { task: "redis-0".into(), follow: true, ..Default::default() };
    let mut logs = client.logs(request).await.unwrap().into_inner();
    assert_eq!(logs.message().await.unwrap().unwrap().lines[0].text, "hello");
    assert_eq!(peer.count(), 1);
    drop(logs);
    until("the agent's side to end", || async { (peer.count() == 0).then_some(()) }).await;

    let unknown = wire::LogsRequest { task: "redis-9".into(), ..Default::default() };
    let refused = client.logs(unknown).await.unwrap_err();
    assert_eq!((refused.code(), Reason::of(&refused)), (Code::NotFound, Some(Reason::NotFound)));
}

#[tokio::test(flavor = "multi_thread")]
async fn followed_log_fails_if_its_last_lines_are_unreadable() {
    let (lab, _peer, agent) = with_task().await;
    agent.report_phase(TaskPhase::Exited).await;
    let mut client = ContainerServiceClient::new(lab.admin(lab.leader().await));

    for (container, end) in [("unreadable", Err(Code::Unavailable)), ("removed", Ok(None))] {
        let request = wire::LogsRequest {
            task: "redis-0".into(),
            container: container.into(),
            follow: true,
            ..Default::default()
        };
        let mut logs = client.logs(request).await.unwrap().into_inner();
        assert_eq!(logs.message().await.map_err(|status| status.code()), end, "{container}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn imported_image_is_listed_immediately() {
    let (lab, _peer, _agent) = with_task().await;
    let channel = lab.admin(lab.follower().await);
    let mut client = ImageServiceClient::new(channel.clone());
    let chunk =
        || wire::ImportImageRequest { message: Some(ImageMessage::Chunk(vec![1; 1 << 20].into())) };
    let start = wire::ImportImageRequest {
        message: Some(ImageMessage::Start(wire::ImportImageStart::default())),
    };
    let archive = tokio_stream::iter([start, chunk(), chunk(), chunk()]);
    let image = client.import_image(archive).await.unwrap().into_inner().items.remove(0);
    assert_eq!(
        (image.name(), image.nodes.as_slice()),
        ("size:3145728", &["node-1".to_owned()][..])
    );

    assert!(
        list::<wire::Image>(channel)
            .await
            .unwrap()
            .iter()
            .any(|known| known.name() == image.name())
    );

    let delete = |name: &str| wire::DeleteImageRequest { name: name.into(), ..Default::default() };
    assert_eq!(client.delete_image(delete(image.name())).await.unwrap().into_inner(), image);
    let unknown = client.delete_image(delete("none:1")).await.unwrap_err();
    assert_eq!((unknown.code(), Reason::of(&unknown)), (Code::NotFound, Some(Reason::NotFound)));

    let used = client.delete_image(delete("redis:7")).await.unwrap_err();
    assert_eq!((used.code(), Reason::of(&used)), (Code::FailedPrecondition, Some(Reason::InUse)));
    let refused = client.import_image(tokio_stream::iter([chunk()])).await.unwrap_err();
    assert_eq!(violations(&refused)[0].field, "start");
}

fn named(name: &str) -> wire::ExportCheckpointRequest {
    wire::ExportCheckpointRequest { name: name.into() }
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoint_import_and_export_are_relayed() {
    let (lab, _peer, _agent) = with_task().await;
    let channel = lab.admin(lab.follower().await);
    let mut client = CheckpointServiceClient::new(channel.clone());
    let piece = |message| wire::ImportCheckpointRequest { message: Some(message) };
    let chunk = || piece(CheckpointMessage::Chunk(vec![1; 1 << 20].into()));
    let file = |name: &str| {
        tokio_stream::iter([
            piece(CheckpointMessage::Start(wire::ImportCheckpointStart { name: name.into() })),
            chunk(),
            chunk(),
        ])
    };
    let imported = client.import_checkpoint(file("before")).await.unwrap().into_inner();
    assert_eq!((imported.name(), imported.phase()), ("before", wire::CheckpointPhase::Ready));
    assert_eq!(imported.file.unwrap().size_bytes, 2 << 20);
    assert_eq!(get::<wire::Checkpoint>(channel, "before").await.unwrap().holders, ["node-1"]);

    let mut chunks = client.export_checkpoint(named("before")).await.unwrap().into_inner();
    let mut received = Vec::new();
    while let Some(chunk) = chunks.message().await.unwrap() {
        received.extend_from_slice(&chunk.data);
    }
    assert_eq!(received, b"beforesha256:c");

    let copy = wire::RestoreCheckpointRequest {
        name: "before".into(),
        as_workload: "copy".into(),
        ..Default::default()
    };
    let refused = client.restore_checkpoint(copy).await.unwrap_err();
    assert_eq!(violations(&refused)[0].field, "as_workload");
    assert!(refused.message().contains("allow_shared_random_state"), "{refused}");

    let again = client.import_checkpoint(file("before")).await.unwrap_err();
    assert_eq!(Reason::of(&again), Some(Reason::AlreadyExists));
    let unknown = client.export_checkpoint(named("after")).await.err().unwrap();
    assert_eq!((unknown.code(), Reason::of(&unknown)), (Code::NotFound, Some(Reason::NotFound)));
    let nameless = client.import_checkpoint(tokio_stream::iter([chunk()])).await.unwrap_err();
    assert_eq!(violations(&nameless)[0].field, "start");
}

#[tokio::test(flavor = "multi_thread")]
async fn import_rejects_unrequested_image_name() {
    let (lab, _peer, _agent) = with_task().await;
    let mut client = ImageServiceClient::new(lab.admin(lab.leader().await));
    for start in [
        wire::ImportImageStart { name: "shop:1".into(), ..Default::default() },
        wire::ImportImageStart { names: vec!["shop:1".into()], ..Default::default() },
    ] {
        let archive = tokio_stream::iter([wire::ImportImageRequest {
            message: Some(ImageMessage::Start(start)),
        }]);
        let refused = client.import_image(archive).await.unwrap_err();
        assert!(refused.message().contains("unexpected image name \"size:0\""), "{refused}");
    }
}
