//! Retries a registry request on the next node as long as the failure is caused by the node and not by the
//! registry.

use crate::api::images::{ImageAgent, unable};
use dray_model::ids::NodeName;
use dray_proto::status::{REGISTRY_UNREACHABLE, details, root_cause};
use dray_proto::v1::ImageNews;
use dray_proto::v1::image_news::News;
use dray_proto::v1::node_images_client::NodeImagesClient;
use futures::{Stream, stream};
use std::collections::VecDeque;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

pub(super) type Client = NodeImagesClient<Channel>;

/// Returns the response from the first node that reaches the registry.
pub(super) async fn first_answer<T, F>(
    agents: Vec<ImageAgent>,
    call: impl Fn(Client) -> F,
) -> Result<Response<T>, Status>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let mut left = VecDeque::from(agents);
    loop {
        let (node, agent) = left.pop_front().ok_or_else(no_node)?;
        match call(agent).await {
            Ok(answer) => return Ok(Response::new(answer.into_inner())),
            Err(status) if is_fault_of_node(&status) && !left.is_empty() => {}
            Err(status) => return Err(unable(&status, &node)),
        }
    }
}

/// Streams the progress of a pull or push, each message paired with its node. A failover to another node is
/// reported as a note.
pub(super) fn progress<F>(
    agents: Vec<ImageAgent>,
    call: impl Fn(&NodeName, Client) -> F,
) -> impl Stream<Item = Result<(NodeName, ImageNews), Status>>
where
    F: Future<Output = Result<Response<Streaming<ImageNews>>, Status>>,
{
    let attempts = Attempts { left: agents.into(), open: None, call };
    stream::try_unfold(attempts, |mut attempts| async move {
        Ok(attempts.next().await?.map(|news| (news, attempts)))
    })
}

struct Attempts<C> {
    /// The remaining nodes. The first is the current attempt.
    left: VecDeque<ImageAgent>,
    open: Option<Streaming<ImageNews>>,
    call: C,
}

impl<C, F> Attempts<C>
where
    C: Fn(&NodeName, Client) -> F,
    F: Future<Output = Result<Response<Streaming<ImageNews>>, Status>>,
{
    async fn next(&mut self) -> Result<Option<(NodeName, ImageNews)>, Status> {
        let (node, agent) = self.left.front().cloned().ok_or_else(no_node)?;
        let status = match self.receive(&node, agent).await {
            Ok(news) => return Ok(news.map(|news| (node, news))),
            Err(status) => status,
        };
        self.left.pop_front();
        let error = unable(&status, &node);
        let Some((next, _)) = self.left.front().filter(|_| is_fault_of_node(&status)) else {
            return Err(error);
        };
        // Drop the advice after the semicolon: it only applies when no node is left.
        let cause = error.message().split(';').next().unwrap_or_default();
        Ok(Some((node, ImageNews { news: Some(News::Note(format!("{cause}; trying {next}"))) })))
    }

    async fn receive(&mut self, node: &NodeName, agent: Client) -> Result<Option<ImageNews>, Status> {
        let mut open = match self.open.take() {
            Some(open) => open,
            None => (self.call)(node, agent).await?.into_inner(),
        };
        let news = open.message().await?;
        self.open = Some(open);
        Ok(news)
    }
}

/// Returns whether the node can't reach the registry, or this scheduler can't reach the node.
fn is_fault_of_node(status: &Status) -> bool {
    details(status).reason == REGISTRY_UNREACHABLE || root_cause(status).is_some()
}

fn no_node() -> Status {
    Status::internal("no node was selected to contact the registry")
}
