//! Queries how many connections between tasks and hosts outside the cluster are routed through a
//! node.

use dray_client::{CallError, Client};
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{ListConnectionsRequest, TaskConnections};

/// Fetches the per-task counts of external connections that are routed through `node`.
pub(crate) async fn routed_through(
    client: &Client,
    node: &str,
) -> Result<Vec<TaskConnections>, CallError> {
    let request = ListConnectionsRequest { name: node.to_owned() };
    let call =
        async |channel| NodeServiceClient::new(channel).list_connections(request.clone()).await;
    Ok(client.call(call).await?.items)
}

/// Formats the total and per-task connection counts. Returns `None` if there are no connections.
pub(crate) fn summary(connections: &[TaskConnections]) -> Option<String> {
    let all: u32 = connections.iter().map(|task| task.count).sum();
    let tasks: Vec<String> =
        connections.iter().map(|task| format!("{} {}", task.task, task.count)).collect();
    (all > 0).then(|| format!("{all} ({})", tasks.join(", ")))
}
