//! Tunnels local connections to task ports through a scheduler.

use crate::client::{ATTEMPT_TIMEOUT, Client, RetryPolicy};
use crate::error::CallError;
use dray_proto::v1::forward_request::Message;
use dray_proto::v1::tasks_client::TasksClient;
use dray_proto::v1::{ForwardRequest, ForwardResponse, ForwardStart};
use std::cell::RefCell;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

/// Capacity, in messages, of the queue of port-forwarded data on its way to the task.
const REQUEST_QUEUE_CAPACITY: usize = 16;
/// Maximum number of data bytes per gRPC message.
const CHUNK_BYTES: usize = 32 << 10;

/// A tunneled connection to a port of a task.
pub(crate) struct Tunnel {
    requests: mpsc::Sender<ForwardRequest>,
    responses: Streaming<ForwardResponse>,
}

impl Tunnel {
    /// Connects to a port of a task, or of one of a workload's tasks.
    pub(crate) async fn open(client: &Client, to: &str, port: u16) -> Result<Tunnel, CallError> {
        let sender = RefCell::new(None);
        let call = async |channel| {
            let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
            let start = ForwardStart { to: to.to_owned(), port: port.into() };
            let first = ForwardRequest { message: Some(Message::Start(start)) };
            requests.try_send(first).map_err(|_| Status::internal("request queue is full"))?;
            sender.replace(Some(requests));
            let mut responses = TasksClient::new(channel).forward(ReceiverStream::new(queue)).await?;
            // The first response confirms that the task accepted the connection.
            let _open = responses.get_mut().message().await?;
            Ok(responses)
        };
        let responses = client.call_with(RetryPolicy::FailFast, Some(ATTEMPT_TIMEOUT), call).await?;
        let closed = || Status::aborted("connection closed immediately");
        Ok(Tunnel { requests: sender.take().ok_or_else(closed)?, responses })
    }

    /// Copies data between `stream` and the task until both directions are closed.
    pub(crate) async fn relay(mut self, stream: impl AsyncRead + AsyncWrite) {
        let (mut from, mut to) = split(stream);
        let requests = self.requests;
        let upstream = async move {
            let mut piece = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = from.read(&mut piece).await {
                let data = Message::Data(piece[..count].to_vec().into());
                if requests.send(ForwardRequest { message: Some(data) }).await.is_err() {
                    return;
                }
            }
        };
        let downstream = async {
            while let Ok(Some(answer)) = self.responses.message().await {
                if to.write_all(&answer.data).await.is_err() {
                    return;
                }
            }
            // Ignore errors: the local client may have disconnected already.
            let _ = to.shutdown().await;
        };
        tokio::join!(upstream, downstream);
    }
}
