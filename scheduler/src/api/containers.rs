//! The `Containers` gRPC service. Every call is forwarded to the agent on the task's node.

use super::Api;
use super::error::missing;
use super::stream::{ResponseStream, prepend};
use crate::cluster::RpcResult;
use dray_model::{Task, TaskPhase};
use dray_proto::v1 as wire;
use futures::{StreamExt, stream};
use scheduler_core::State;
use std::collections::BTreeMap;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};
use wire::containers_server::Containers;

/// Timeout for fetching container statistics from one node.
const STATS_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of nodes queried for container statistics concurrently.
const STATS_NODES_MAX: usize = 256;

#[tonic::async_trait]
impl Containers for Api {
    type AttachStream = ResponseStream<wire::AttachResponse>;
    type CopyOutStream = ResponseStream<wire::CopyResponse>;
    type CopyInStream = ResponseStream<wire::CopyResponse>;
    type DiffStream = ResponseStream<wire::FileChange>;

    async fn attach(
        &self,
        request: Request<Streaming<wire::AttachRequest>>,
    ) -> RpcResult<Self::AttachStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.unwrap_or_default();
        let Some(wire::attach_request::Message::Start(start)) = &first.message else {
            return Err(missing("start"));
        };
        let agent = self.connect_audited(&start.task, "Attach", "to stdin and stdout".into()).await?;
        agent.relay(agent.containers().attach(prepend(first, input)).await)
    }

    async fn copy_out(&self, request: Request<wire::CopyOutRequest>) -> RpcResult<Self::CopyOutStream> {
        let wire::CopyOutRequest { container, path, .. } = request.get_ref();
        let agent = self.connect_audited(task_of(container.as_ref())?, "CopyOut", path.clone()).await?;
        agent.relay(agent.containers().copy_out(request.into_inner()).await)
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<wire::CopyInRequest>>,
    ) -> RpcResult<Self::CopyInStream> {
        let mut input = request.into_inner();
        let first = input.message().await?.unwrap_or_default();
        let Some(wire::copy_in_request::Message::Start(start)) = &first.message else {
            return Err(missing("start"));
        };
        let agent =
            self.connect_audited(task_of(start.container.as_ref())?, "CopyIn", start.path.clone()).await?;
        agent.relay(agent.containers().copy_in(prepend(first, input)).await)
    }

    async fn top(&self, request: Request<wire::ContainerRef>) -> RpcResult<wire::TopResponse> {
        let agent = self.connect_to_task(&request.get_ref().task).await?;
        agent.unwrap_response(agent.containers().top(request.into_inner()).await).map(Response::new)
    }

    async fn stats(&self, request: Request<wire::StatsRequest>) -> RpcResult<wire::StatsResponse> {
        let by_node = self.read(|state| running_by_node(state, &request.get_ref().names)).await??;
        let mut responses =
            stream::iter(by_node).map(|tasks| self.stats_of_node(tasks)).buffer_unordered(STATS_NODES_MAX);
        let mut all = wire::StatsResponse::default();
        while let Some(response) = responses.next().await {
            match response {
                Ok(response) => all.containers.extend(response.containers),
                Err(status) => all.warnings.push(status.message().to_owned()),
            }
        }
        all.containers.sort_by_cached_key(|stats| stats.task.parse::<dray_model::ids::TaskId>().ok());
        Ok(Response::new(all))
    }

    async fn diff(&self, request: Request<wire::ContainerRef>) -> RpcResult<Self::DiffStream> {
        let agent = self.connect_to_task(&request.get_ref().task).await?;
        agent.relay(agent.containers().diff(request.into_inner()).await)
    }

    async fn commit(&self, request: Request<wire::CommitRequest>) -> RpcResult<wire::Image> {
        let wire::CommitRequest { container, reference, .. } = request.get_ref();
        let agent = self
            .connect_audited(task_of(container.as_ref())?, "Commit", format!("to image {reference}"))
            .await?;
        let image = agent.unwrap_response(agent.containers().commit(request.get_ref().clone()).await)?;
        self.announce_as(&request.get_ref().reference, agent.node, image).await.map(Response::new)
    }
}

impl Api {
    /// Fetches statistics for the named tasks, which must all run on one node.
    async fn stats_of_node(&self, names: Vec<String>) -> Result<wire::StatsResponse, Status> {
        let agent = self.connect_to_task(names.first().ok_or_else(|| missing("names"))?).await?;
        let response =
            tokio::time::timeout(STATS_TIMEOUT, agent.containers().stats(wire::StatsRequest { names })).await;
        let timed_out = |_| Err(Status::deadline_exceeded("timed out fetching container statistics"));
        agent.unwrap_response(response.unwrap_or_else(timed_out))
    }
}

fn task_of(container: Option<&wire::ContainerRef>) -> Result<&str, Status> {
    Ok(&container.ok_or_else(|| missing("container"))?.task)
}

/// Resolves task and workload names to running tasks, grouped by node. No names means all running tasks.
fn running_by_node(state: &State, names: &[String]) -> Result<Vec<Vec<String>>, Status> {
    let is_named =
        |task: &Task, name: &String| task.id.workload.as_str() == name || task.id.to_string() == *name;
    let exists = |name: &String| {
        name.parse().is_ok_and(|name| state.workload(&name).is_some())
            || name.parse().is_ok_and(|id| state.task(&id).is_some())
    };
    if let Some(unknown) = names.iter().find(|name| !exists(name)) {
        return Err(Status::not_found(format!("workload or task {unknown} not found")));
    }
    let mut by_node = BTreeMap::<_, Vec<String>>::new();
    for task in state.tasks().values().filter(|task| task.observed.phase == TaskPhase::Running) {
        if names.is_empty() || names.iter().any(|name| is_named(task, name)) {
            by_node.entry(&task.node).or_default().push(task.id.to_string());
        }
    }
    Ok(by_node.into_values().collect())
}
