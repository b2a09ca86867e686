//! Connects users to ports of tasks that run on this node.

use super::{Agent, Answers};
use crate::instance::live;
use anyhow::Context as _;
use container_network::NetNs;
use dray_model::ids::{InstanceId, TaskId};
use dray_proto::v1::forward_request::Message;
use dray_proto::v1::{ForwardRequest, ForwardResponse};
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// How long a task may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How many bytes go into one message.
const CHUNK_BYTES: usize = 32 << 10;

/// Connects to the port that the first message names.
pub(super) async fn forward(
    agent: &Agent,
    mut requests: Streaming<ForwardRequest>,
) -> Result<Answers<ForwardResponse>, Status> {
    let Some(Message::Start(start)) = requests.message().await?.and_then(|request| request.message) else {
        return Err(Status::invalid_argument("the first message must say where to connect"));
    };
    let task: TaskId = start.to.parse().map_err(|error| Status::invalid_argument(format!("{error}")))?;
    let port = u16::try_from(start.port)
        .map_err(|_| Status::invalid_argument(format!("{} is not a port", start.port)))?;
    let stream = connect(agent, &task, port).await;
    let stream = stream.map_err(|error| Status::unavailable(format!("port {port} of {task}: {error}")))?;
    let (from_task, to_task) = stream.into_split();
    let (answer, answers) = mpsc::channel(16);
    tokio::spawn(feed(requests, to_task));
    tokio::spawn(pump(from_task, answer));
    Ok(ReceiverStream::new(answers))
}

/// Connects as any other task would, so that the connection goes on when the task moves. What listens only for its own container is
/// reached from within.
async fn connect(agent: &Agent, task: &TaskId, port: u16) -> io::Result<TcpStream> {
    let assigned = agent.node.assignment().tasks.get(task).cloned();
    let assigned = assigned.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "it isn't on this node"))?;
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((assigned.ip, port))).await;
    match connected.map_err(|_| io::Error::from(ErrorKind::TimedOut))? {
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
            let id = InstanceId { task: task.clone(), epoch: assigned.epoch };
            let within = agent.machine.blocking(move |machine| {
                let (container, _) = live(machine, &id)?;
                let init = container.init()?.context("it has no process")?;
                let to = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
                let namespace = NetNs::from(init.network()?);
                let stream =
                    namespace.run(move || std::net::TcpStream::connect_timeout(&to, CONNECT_TIMEOUT))??;
                stream.set_nonblocking(true)?;
                Ok(stream)
            });
            within.await.map_or(Err(error), TcpStream::from_std)
        }
        connected => connected,
    }
}

/// Passes on what the user sends, until the user ends it.
async fn feed(mut requests: Streaming<ForwardRequest>, mut to: OwnedWriteHalf) {
    while let Ok(Some(request)) = requests.message().await {
        if let Some(Message::Data(bytes)) = request.message
            && to.write_all(&bytes).await.is_err()
        {
            return;
        }
    }
    // The task is told by `to` being dropped that nothing more comes.
}

/// Passes on what the task sends, until it ends or nobody listens.
async fn pump(mut from: OwnedReadHalf, answer: mpsc::Sender<Result<ForwardResponse, Status>>) {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut count = 0;
    loop {
        // The first message is empty: the connection is open.
        let data = buffer[..count].to_vec().into();
        if answer.send(Ok(ForwardResponse { data })).await.is_err() {
            return;
        }
        count = tokio::select! {
            read = from.read(&mut buffer) => match read {
                Ok(0) => return,
                Ok(count) => count,
                Err(error) => return drop(answer.send(Err(Status::aborted(error.to_string()))).await),
            },
            () = answer.closed() => return,
        };
    }
}
