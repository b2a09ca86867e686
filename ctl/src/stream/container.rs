//! Arguments and gRPC helpers shared by the commands that operate on a single container.

use std::cell::RefCell;

use anyhow::Context;
use dray_client::{CallError, Channel, Client, RESPONSE_BYTES_MAX};
use dray_proto::rpc::{Payload, Streaming};
use dray_proto::v1::container_service_client::ContainerServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use crate::object::only_task;

/// Capacity of the request channel of a bidirectional stream, in messages. Enough to overlap
/// reading with sending, and more would only take memory.
const REQUEST_QUEUE_CAPACITY: usize = 16;

/// One container of a task.
#[derive(Debug, Clone)]
pub(crate) struct ContainerRef {
    pub(crate) task: String,
    /// Empty for the task's main container.
    pub(crate) container: String,
}

/// Arguments that select one container of a task.
#[derive(Debug, clap::Args)]
pub(crate) struct ContainerArgs {
    /// Task, or a workload with one task
    #[arg(value_name = "TASK")]
    task: String,
    /// Container name, for multi-container tasks
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
}

impl ContainerRef {
    /// Finds the task that an argument stands for, as [`only_task`] does.
    pub(crate) async fn resolve(
        client: &Client,
        task: &str,
        container: Option<&str>,
    ) -> anyhow::Result<ContainerRef> {
        let container = container.unwrap_or_default().to_owned();
        Ok(ContainerRef { task: only_task(client, task).await?, container })
    }
}

impl ContainerArgs {
    pub(crate) async fn resolve(&self, client: &Client) -> anyhow::Result<ContainerRef> {
        ContainerRef::resolve(client, &self.task, self.container.as_deref()).await
    }
}

/// Output formats for results that aren't cluster objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ReportFormat {
    /// Human-readable text
    #[default]
    Table,
    /// JSON
    Json,
}

pub(crate) fn container_client(channel: Channel) -> ContainerServiceClient<Channel> {
    ContainerServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

/// Opens a bidirectional streaming call. The sender is returned only after a scheduler has accepted
/// the first message, so that no input is lost to an unresponsive scheduler.
pub(crate) async fn open_streams<Q: Clone, A>(
    client: &Client,
    first: Q,
    call: impl AsyncFn(Channel, ReceiverStream<Q>) -> Result<Response<Streaming<A>>, Status>,
) -> anyhow::Result<(mpsc::Sender<Q>, Streaming<A>)> {
    let sender = RefCell::new(None);
    let attempt = async |channel| {
        let (requests, queue) = mpsc::channel(REQUEST_QUEUE_CAPACITY);
        requests.try_send(first.clone()).map_err(|_| Status::internal("request queue is full"))?;
        sender.replace(Some(requests));
        call(channel, ReceiverStream::new(queue)).await
    };
    let responses = client.call(attempt).await?;
    Ok((sender.take().context("failed to open the request stream")?, responses))
}

/// Receives the next message of a response stream, or `None` at its end.
pub(crate) async fn next<A: Payload>(responses: &mut Streaming<A>) -> Result<Option<A>, CallError> {
    Ok(responses.message().await?)
}
