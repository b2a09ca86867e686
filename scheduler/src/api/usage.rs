//! Collects a usage history from the nodes that have measured it.

use std::collections::BTreeSet;
use std::time::Duration;

use dray_model::{NodeName, Task, TaskId};
use dray_proto::internal::node_container_service_client::NodeContainerServiceClient;
use dray_proto::time::WireTime as _;
use dray_proto::v1::get_usage_history_request::Subject;
use dray_proto::v1::{GetUsageHistoryRequest, GetUsageHistoryResponse, UsageSample};
use dray_scheduler_core::State;
use futures::future::join_all;
use tonic::Status;

use super::Api;
use super::error::{parse_field, refusal_status, relayed, required};

/// How long a node may take to send a usage history. A judgment: a slower node is omitted, and
/// doesn't hold up the others.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of a task's latest migrations whose sources are asked. More would complete the history of
/// a task that migrates often, but call more nodes.
const MIGRATIONS_MAX: usize = 16;

impl Api {
    /// Returns the usage samples of a node or a task, oldest first. Names the nodes that don't
    /// respond, and fails only if none does.
    pub(super) async fn usage_history(
        &self,
        request: GetUsageHistoryRequest,
    ) -> Result<GetUsageHistoryResponse, Status> {
        let state = self.snapshot().await?;
        let (nodes, since_ms) = match required(request.subject.as_ref(), "subject")? {
            Subject::Node(name) => (BTreeSet::from([parse_field(name, "node")?]), 0),
            Subject::Task(name) => {
                self.require_access_to(&format!("task/{name}"))?;
                let id: TaskId = parse_field(name, "task")?;
                let task = state.require_task(&id).map_err(refusal_status)?;
                // Samples from before its creation belong to an earlier task of the same name.
                (nodes_with_history(&state, task), task.created_ms)
            }
        };

        let responses =
            join_all(nodes.iter().map(|node| self.history_on(&state, node, request.clone()))).await;

        if responses.iter().all(Result::is_err)
            && let Some(Err(status)) = responses.first()
        {
            return Err(status.clone());
        }

        let failed = nodes.iter().zip(&responses).filter(|(_, response)| response.is_err());
        let missing_nodes = failed.map(|(node, _)| node.to_string()).collect();

        let mut samples: Vec<UsageSample> =
            responses.into_iter().filter_map(Result::ok).flatten().collect();
        samples.retain(|sample| sample.at.ms() >= since_ms);
        samples.sort_by_key(|sample| sample.at.ms());

        Ok(GetUsageHistoryResponse { items: samples, missing_nodes })
    }

    async fn history_on(
        &self,
        state: &State,
        node: &NodeName,
        request: GetUsageHistoryRequest,
    ) -> Result<Vec<UsageSample>, Status> {
        let address = state.require_node(node).map_err(refusal_status)?.info.peer_address;
        let mut agent = NodeContainerServiceClient::new(self.agents.channel(node, address)?);
        let response = tokio::time::timeout(HISTORY_TIMEOUT, agent.usage_history(request)).await;
        let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
        let samples =
            response.map_err(|status| relayed(&status, node.as_str()))?.into_inner().items;
        Ok(samples
            .into_iter()
            .map(|sample| UsageSample { node: node.to_string(), ..sample })
            .collect())
    }
}

/// Returns the nodes over which a task's history is spread: its own, and those that it has recently
/// migrated from.
fn nodes_with_history(state: &State, task: &Task) -> BTreeSet<NodeName> {
    let newest_first = state.migrations().values().rev();
    let own_migrations = newest_first.filter(|migration| migration.task == task.id);
    let sources = own_migrations.take(MIGRATIONS_MAX).map(|migration| &migration.source);
    sources.chain(&task.node).cloned().collect()
}
