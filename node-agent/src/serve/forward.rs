//! Port forwarding from users to tasks on this node.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::Context as _;
use dray_model::ids::{InstanceId, TaskId};
use dray_network::NetNs;
use dray_proto::rpc::Streaming;
use dray_proto::v1::forward_request::Message;
use dray_proto::v1::{ForwardRequest, ForwardResponse};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::Status;

use super::AgentService;
use crate::instance::live_container;
use crate::machine::Machine;
use crate::rpc::{self, ResponseSender, ResponseStream};

/// Timeout for connecting to a task's port. Allows for at least two lost SYNs: Linux repeats the
/// first after a second, and the next within two more.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum payload size of one port-forwarding message. Larger messages would cost less per byte,
/// but each connection holds a buffer.
const CHUNK_BYTES: usize = 32 << 10;

/// Forwards a TCP connection to the task and port specified in the stream's first message.
pub(super) async fn forward(
    agent: &AgentService,
    mut requests: Streaming<ForwardRequest>,
) -> Result<ResponseStream<ForwardResponse>, Status> {
    let Some(Message::Start(start)) = requests.message().await?.and_then(|request| request.message)
    else {
        return Err(Status::invalid_argument("the first message must specify the task and port"));
    };

    let task: TaskId = start.to.parse().map_err(rpc::invalid_argument)?;
    let port = u16::try_from(start.port)
        .map_err(|_| Status::invalid_argument(format!("invalid port {}", start.port)))?;
    let stream = connect(agent, &task, port).await;
    let stream = stream.map_err(|error| {
        Status::unavailable(format!("failed to connect to port {port} of {task}: {error}"))
    })?;
    let (from_task, to_task) = stream.into_split();

    let (responses, receiver) = mpsc::channel(16);
    tokio::spawn(forward_to_task(requests, to_task));
    tokio::spawn(forward_to_client(from_task, responses));

    Ok(receiver.into())
}

/// Connects to the task's IP like any other task would, so that the connection survives a
/// migration. If that is refused, connects to localhost inside the container's network namespace.
async fn connect(agent: &AgentService, task: &TaskId, port: u16) -> io::Result<TcpStream> {
    let assigned = agent.node.assignment().tasks.get(task).cloned();
    let assigned = assigned
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, "task not found on this node"))?;
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((assigned.ip, port))).await;
    match connected.map_err(|_| io::Error::from(ErrorKind::TimedOut))? {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            let id = assigned.instance();
            let via_localhost =
                agent.machine.blocking(move |machine| connect_to_localhost(machine, &id, port));

            // If the fallback fails too, report the original refusal.
            via_localhost.await.map_or(Err(error), TcpStream::from_std)
        }
        connected => connected,
    }
}

/// Connects to a port on localhost inside a task's network namespace.
fn connect_to_localhost(
    machine: &Machine,
    id: &InstanceId,
    port: u16,
) -> anyhow::Result<std::net::TcpStream> {
    let (container, _) = live_container(machine, id)?;
    let init = container.init()?.context("container has no running process")?;
    let namespace = NetNs::from(init.open_netns()?);

    let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let stream =
        namespace.run(move || std::net::TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))??;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Forwards the client's data to the task until the client closes its stream.
async fn forward_to_task(mut requests: Streaming<ForwardRequest>, mut to: OwnedWriteHalf) {
    while let Ok(Some(request)) = requests.message().await {
        if let Some(Message::Data(bytes)) = request.message
            && to.write_all(&bytes).await.is_err()
        {
            return;
        }
    }
    // Dropping `to` shuts down the write half, so the task sees end of file.
}

/// Forwards the task's data to the client until either side closes.
async fn forward_to_client(mut from: OwnedReadHalf, responses: ResponseSender<ForwardResponse>) {
    // An empty first message signals that the connection is open.
    if responses.send(Ok(ForwardResponse::default())).await.is_err() {
        return;
    }

    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let read = tokio::select! {
            read = from.read(&mut buffer) => read,
            // The client has disconnected, so canceling the read loses nothing.
            () = responses.closed() => return,
        };

        let data = match read {
            Ok(0) => return,
            Ok(count) => buffer[..count].to_vec().into(),
            Err(error) => {
                let _ = responses.send(Err(Status::aborted(error.to_string()))).await;
                return;
            }
        };
        if responses.send(Ok(ForwardResponse { data })).await.is_err() {
            return;
        }
    }
}
