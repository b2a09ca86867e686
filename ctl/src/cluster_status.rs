//! Asks the schedulers for the cluster's status, and chooses a scheduler by their responses. Works
//! without a quorum.

use std::time::Duration;

use anyhow::Context as _;
use dray_client::{CallError, Client};
use dray_proto::v1::cluster_service_client::ClusterServiceClient;
use dray_proto::v1::{Cluster, GetClusterRequest};

use crate::render::status::{has_leader, has_quorum};

/// Timeout for each scheduler's status response. The scheduler itself waits up to 1.5 s for its
/// peers.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Chooses the one scheduler on which to create a cluster: one that has a cluster already, and
/// otherwise the first.
pub(crate) async fn scheduler_for_new_cluster(client: &Client) -> anyhow::Result<Client> {
    status(client).await?;
    let mut all = statuses(client).await;
    let member = all.iter().position(|(_, status)| !status.cluster_id.is_empty());
    let chosen = member.or((all.len() == client.scheduler_count()).then_some(0)).context(
        "not all schedulers respond, and one of them may have a cluster; start them, or name only \
         one with --server",
    )?;
    Ok(all.swap_remove(chosen).0)
}

/// Queries one scheduler for the status of all schedulers. Works without a leader.
pub(crate) async fn status(client: &Client) -> Result<Cluster, CallError> {
    client
        .call(async |channel| {
            ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await
        })
        .await
}

/// Returns a client for the most up-to-date scheduler if the cluster has no quorum, and `None`
/// otherwise.
pub(crate) async fn client_without_quorum(client: &Client) -> Option<Client> {
    most_up_to_date(client)
        .await
        .filter(|(_, status)| !has_quorum(status))
        .map(|(client, _)| client)
}

/// Queries every scheduler for the cluster status, since some may be partitioned. Picks the best
/// response: one that knows a leader, else one that sees a quorum, with ties broken by the highest
/// Raft log index.
pub(crate) async fn most_up_to_date(client: &Client) -> Option<(Client, Cluster)> {
    let rank = |status: &Cluster| (has_leader(status), has_quorum(status), status.index);
    statuses(client).await.into_iter().max_by_key(|(_, status)| rank(status))
}

/// Returns the cluster's status as the most up-to-date scheduler sees it.
pub(crate) async fn best_status(client: &Client) -> Result<Cluster, CallError> {
    let (_scheduler, status) = best_scheduler_and_status(client).await?;
    Ok(status)
}

/// Like [`most_up_to_date`]. If no scheduler responds in time, asks once more, which also yields
/// the error. There is then no client for the scheduler that has responded.
pub(crate) async fn best_scheduler_and_status(
    client: &Client,
) -> Result<(Option<Client>, Cluster), CallError> {
    match most_up_to_date(client).await {
        Some((best, status)) => Ok((Some(best), status)),
        None => Ok((None, status(client).await?)),
    }
}

pub(crate) async fn statuses(client: &Client) -> Vec<(Client, Cluster)> {
    let ask =
        async |channel| ClusterServiceClient::new(channel).get_cluster(GetClusterRequest {}).await;
    client.call_each(STATUS_TIMEOUT, ask).await
}
