//! Queries how many connections between tasks and hosts outside the cluster are routed through a node.

use crate::client::Client;
use crate::error::CallError;
use dray_proto::v1::nodes_client::NodesClient;
use dray_proto::v1::{GetRequest, TaskConnections};

/// Fetches the per-task counts of external connections that are routed through `node`.
pub(crate) async fn routed_through(client: &Client, node: &str) -> Result<Vec<TaskConnections>, CallError> {
    let request = GetRequest { name: node.to_owned() };
    let call = async |channel| NodesClient::new(channel).connections(request.clone()).await;
    Ok(client.call(call).await?.tasks)
}

/// Formats the total and per-task connection counts. Returns `None` if there are no connections.
pub(crate) fn summary(connections: &[TaskConnections]) -> Option<String> {
    let all: u32 = connections.iter().map(|task| task.count).sum();
    let tasks: Vec<String> = connections.iter().map(|task| format!("{} {}", task.task, task.count)).collect();
    (all > 0).then(|| format!("{all} ({})", tasks.join(", ")))
}
