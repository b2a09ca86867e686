//! What the commands share that work with one container of a task.

use crate::client::{ANSWER_BYTES, Client};
use crate::error::{CallError, Usage};
use crate::object::{Kind, bare};
use anyhow::Context;
use dray_proto::v1::ContainerRef;
use dray_proto::v1::containers_client::ContainersClient;
use std::cell::RefCell;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

/// How many messages may be on their way to a container.
const QUEUE: usize = 16;

/// The arguments that name a container.
#[derive(Debug, clap::Args)]
pub(crate) struct Named {
    /// The task
    #[arg(value_name = "TASK")]
    task: String,
    /// The container, if the task has several
    #[arg(short, long, value_name = "NAME")]
    container: Option<String>,
}

impl Named {
    pub(crate) fn reference(&self) -> Result<ContainerRef, Usage> {
        reference(&self.task, self.container.as_deref())
    }
}

/// The formats of results that are no objects of the cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Listing {
    /// Text for people
    #[default]
    Table,
    /// JSON
    Json,
}

pub(crate) fn reference(task: &str, container: Option<&str>) -> Result<ContainerRef, Usage> {
    Ok(ContainerRef { task: bare(Kind::Task, task)?, container: container.unwrap_or_default().to_owned() })
}

pub(crate) fn containers(channel: Channel) -> ContainersClient<Channel> {
    ContainersClient::new(channel).max_decoding_message_size(ANSWER_BYTES)
}

/// Opens a call with a stream in each direction. The sender is returned only when a scheduler has taken the first message, so
/// that no input is lost to a scheduler that doesn't answer.
pub(crate) async fn open_streams<Q: Clone, A>(
    client: &Client,
    first: Q,
    call: impl AsyncFn(Channel, ReceiverStream<Q>) -> Result<Response<Streaming<A>>, Status>,
) -> anyhow::Result<(mpsc::Sender<Q>, Streaming<A>)> {
    let sender = RefCell::new(None);
    let attempt = async |channel| {
        let (requests, queue) = mpsc::channel(QUEUE);
        requests.try_send(first.clone()).map_err(|_| Status::internal("the queue is full"))?;
        sender.replace(Some(requests));
        call(channel, ReceiverStream::new(queue)).await
    };
    let answers = client.call(attempt).await?;
    Ok((sender.take().context("no stream was opened")?, answers))
}

/// The next message of a stream.
pub(crate) async fn next<A>(answers: &mut Streaming<A>) -> Result<Option<A>, CallError> {
    answers.message().await.map_err(|status| CallError::Refused(status.into()))
}
