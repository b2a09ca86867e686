//! Gives every scheduler access to the leader's resource usage metrics. A follower fetches a copy
//! for each request.

use std::collections::BTreeSet;
use std::time::Duration;

use dray_model::NodeName;
use dray_model::limits::STATE_MESSAGE_BYTES_MAX;
use dray_model::usage::NodeUsage;
use dray_proto::internal::UsageRequest;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::messages::{NodeUsageReport, UsageReport};
use dray_scheduler_core::State;
use dray_scheduler_core::load::{ClusterLoad, Metrics};
use tonic::Status;
use tonic::transport::Channel;

use crate::cluster::Cluster;

/// How long a follower waits for the leader's metrics. A judgment, well below the ten seconds after
/// which a client tries another scheduler.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The level of detail of the usage metrics that a request needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UsageDetail<'a> {
    /// Only each node's total resource usage ([`Metrics::total`]), without per-task histories.
    Totals,
    Histories,
    /// The histories of these nodes, or of all if there are none.
    HistoriesOf(&'a BTreeSet<NodeName>),
}

/// Calls `read` with the cluster state, the Raft leader's resource usage metrics and the current
/// time. The metrics are empty if the leader doesn't respond.
pub(crate) async fn with_metrics<T>(
    cluster: &Cluster,
    detail: UsageDetail<'_>,
    read: impl FnOnce(&State, &Metrics, u64) -> T,
) -> T {
    // There is no channel if this scheduler is the leader, or knows none.
    let Some(leader) = cluster.leader_channel() else {
        return cluster.with_metrics(|state, metrics, now_ms| read(state, metrics, now_ms));
    };

    let fetched = tokio::time::timeout(FETCH_TIMEOUT, fetch(leader, detail)).await;
    let fetched = fetched.unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out")));
    let reports = fetched.unwrap_or_else(|error| {
        tracing::warn!(%error, "failed to fetch resource usage metrics from the leader");
        Vec::new()
    });

    // Rebuild the metrics as if the nodes had just reported to this scheduler.
    cluster.handle().view(|state| {
        let mut metrics = Metrics::default();
        let now_ms = cluster.handle().now_ms(state);
        for NodeUsageReport { node, usage } in reports {
            if let Some(node) = state.node(&node) {
                metrics.record(state, node, usage.into_parts(now_ms), now_ms);
            }
        }

        read(state, &metrics, now_ms)
    })
}

/// Returns the current load of all nodes and tasks.
pub(crate) async fn loads(cluster: &Cluster) -> ClusterLoad {
    with_metrics(cluster, UsageDetail::Histories, |state, metrics, now_ms| {
        metrics.loads(state, now_ms)
    })
    .await
}

async fn fetch(leader: Channel, detail: UsageDetail<'_>) -> Result<Vec<NodeUsageReport>, Status> {
    let nodes = if let UsageDetail::HistoriesOf(nodes) = detail { nodes } else { &BTreeSet::new() };
    let nodes = nodes.iter().map(NodeName::to_string).collect();
    let request = UsageRequest { totals_only: detail == UsageDetail::Totals, nodes };

    let mut client =
        RaftServiceClient::new(leader).max_decoding_message_size(STATE_MESSAGE_BYTES_MAX);
    let mut stream = client.usage(request).await?.into_inner();
    let mut all = Vec::new();
    while let Some(node) = stream.message().await? {
        all.push(node);
    }
    Ok(all)
}

/// Builds the Raft leader's response to a follower's request for the nodes' resource usage metrics.
///
/// A request that names no nodes asks for all. Nodes without metrics are left out.
pub(crate) fn usage_response(cluster: &Cluster, request: UsageRequest) -> Vec<NodeUsageReport> {
    let wanted: BTreeSet<&str> = request.nodes.iter().map(String::as_str).collect();

    cluster.with_metrics(|state, metrics, now_ms| {
        let mut reports = Vec::new();
        for node in state.nodes().keys() {
            if !wanted.is_empty() && !wanted.contains(node.as_str()) {
                continue;
            }

            let usage = if request.totals_only {
                let Some(total) = metrics.total(node, now_ms) else { continue };
                // The report lists no tasks, so all of the node's usage counts as `other`.
                UsageReport::without_histories(NodeUsage { other: total, ..NodeUsage::default() })
            } else {
                let Some(histories) = metrics.of_node(state, node, now_ms) else { continue };
                UsageReport::with_histories(&histories)
            };
            reports.push(NodeUsageReport { node: node.clone(), usage });
        }
        reports
    })
}
