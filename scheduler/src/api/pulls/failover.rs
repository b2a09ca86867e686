//! Retries a registry request on the next node as long as the failure is caused by the node and not
//! by the registry.

use std::collections::VecDeque;

use dray_model::ids::NodeName;
use dray_proto::internal::NodeImageEvent;
use dray_proto::internal::node_image_event::Event;
use dray_proto::internal::node_image_service_client::NodeImageServiceClient;
use dray_proto::rpc::Streaming;
use dray_proto::status::{CAUSE_KEY, Reason, info, root_cause};
use futures::{Stream, stream};
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::api::images::{ImageAgent, agent_error};
use crate::cluster::RpcResult;

pub(super) type Client = NodeImageServiceClient<Channel>;

/// Sends a container registry request through each node in turn, and returns the response from the
/// first node that reaches the registry.
pub(super) async fn first_response<T, F>(
    agents: Vec<ImageAgent>,
    call: impl Fn(Client) -> F,
) -> RpcResult<T>
where
    F: Future<Output = RpcResult<T>>,
{
    let mut left = VecDeque::from(agents);
    loop {
        let (node, agent) = left.pop_front().ok_or_else(no_node)?;
        match call(agent).await {
            Ok(response) => return Ok(Response::new(response.into_inner())),
            Err(status) if is_node_failure(&status) && !left.is_empty() => {}
            Err(status) => return Err(agent_error(&status, &node)),
        }
    }
}

/// Streams the progress of a container image pull or push, each message paired with the node that
/// performs it. If that node fails and the next one takes over, the stream reports this in a `Note`
/// event.
pub(super) fn progress<F>(
    agents: Vec<ImageAgent>,
    call: impl Fn(&NodeName, Client) -> F,
) -> impl Stream<Item = Result<(NodeName, NodeImageEvent), Status>>
where
    F: Future<Output = RpcResult<Streaming<NodeImageEvent>>>,
{
    let attempts = Attempts { remaining: agents.into(), open: None, call };
    stream::try_unfold(attempts, |mut attempts| async move {
        Ok(attempts.next().await?.map(|update| (update, attempts)))
    })
}

struct Attempts<C> {
    /// The nodes that have yet to try the container registry request. The first one is trying now.
    remaining: VecDeque<ImageAgent>,
    open: Option<Streaming<NodeImageEvent>>,
    call: C,
}

impl<C, F> Attempts<C>
where
    C: Fn(&NodeName, Client) -> F,
    F: Future<Output = RpcResult<Streaming<NodeImageEvent>>>,
{
    /// Returns the next event and the node that it is from, or `None` at the end. If the current
    /// node fails, the event is a note, and the following call tries the next node.
    async fn next(&mut self) -> Result<Option<(NodeName, NodeImageEvent)>, Status> {
        let (node, agent) = self.remaining.front().cloned().ok_or_else(no_node)?;
        let status = match self.receive(&node, agent).await {
            Ok(update) => return Ok(update.map(|update| (node, update))),
            Err(status) => status,
        };
        self.remaining.pop_front();

        let error = agent_error(&status, &node);
        if !is_node_failure(&status) {
            return Err(error);
        }
        let Some((next_node, _)) = self.remaining.front() else {
            return Err(error);
        };

        // A registry's error message has advice that applies only when no node is left, so the note
        // has just the cause if that is available.
        let cause = match info(&status, CAUSE_KEY) {
            Some(cause) => format!("{node}: {cause}"),
            None => error.message().to_owned(),
        };
        let note = Event::Note(format!("{cause}; trying {next_node}"));
        Ok(Some((node, NodeImageEvent { event: Some(note) })))
    }

    async fn receive(
        &mut self,
        node: &NodeName,
        agent: Client,
    ) -> Result<Option<NodeImageEvent>, Status> {
        let mut open = match self.open.take() {
            Some(open) => open,
            None => (self.call)(node, agent).await?.into_inner(),
        };
        let update = open.message().await?;
        self.open = Some(open);
        Ok(update)
    }
}

/// Whether a registry request failed because of the node: it can't reach the container registry, or
/// this scheduler can't reach the node.
fn is_node_failure(status: &Status) -> bool {
    Reason::of(status) == Some(Reason::RegistryUnreachable) || root_cause(status).is_some()
}

fn no_node() -> Status {
    Status::internal("no node was selected to contact the registry")
}
