//! A scheduler's own part in the membership: checking that it fits in, announcing its address, and
//! noticing that it was removed.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use dray_pki::connect::ExpectedPeer;
use dray_pki::tls::Peer;
use dray_proto::internal::VoterStatus;
use dray_proto::status::{CLUSTER_ID_KEY, Reason, info, with_info};
use dray_scheduler_core::Op;
use dray_scheduler_core::membership::MembershipChange;
use futures::future::join_all;
use tokio::time::sleep;
use tonic::Status;

use crate::cluster::Cluster;
use crate::raft::log::quarantine;

/// Interval between a scheduler's announcements to the other members. Balances how soon a new
/// address is known against the traffic of an idle cluster.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);

/// The error with which a scheduler exits once the cluster has removed it.
#[derive(Debug, thiserror::Error)]
#[error(
    "this scheduler was removed from the cluster; `clusterctl leave --only scheduler --yes` on \
     its machine deletes its data and the cluster key"
)]
pub struct Removed;

/// Checks a starting scheduler against those that run.
///
/// # Errors
/// Fails if a running scheduler has other lease settings. Also fails if this scheduler's data was
/// copied from one that still runs at another address. The data is then quarantined, because the
/// copy would otherwise take the original's place as soon as the original restarts.
pub async fn check_against_running_schedulers(cluster: &Cluster, data_dir: &Path) -> Result<()> {
    let own = cluster.local_status();
    let members = cluster.peers().members();
    let recorded_address = members.current().get(&own.id).map(|member| member.address);

    // If the log has another address for this scheduler, it has either moved or been copied.
    if let Some(former_address) = recorded_address
        && former_address != cluster.address()
        && is_original_running(cluster, &own, former_address).await?
    {
        let reason = format!(
            "scheduler {} already runs at {former_address}, and its copy could vote twice",
            own.id
        );
        return Err(quarantine(data_dir, reason).into());
    }

    let has_data = !own.cluster_id.is_empty();
    if has_data && recorded_address.is_none() {
        let ids: Vec<_> = members.current().keys().collect();
        tracing::warn!(
            "the data lists schedulers {ids:?}, but the configured ID is {}; see docs/recovery.md",
            own.id
        );
    }

    for other in cluster.statuses().await {
        if other.reachable
            && let Some(difference) = timing_difference(&own, &other)
        {
            bail!(difference);
        }
    }

    Ok(())
}

/// Whether another process answers at `address` as the same scheduler of the same cluster.
async fn is_original_running(
    cluster: &Cluster,
    own: &VoterStatus,
    address: SocketAddr,
) -> Result<bool> {
    let same_id = ExpectedPeer::Exactly(Peer::Scheduler(own.id));
    let channel = cluster.peers().connect(address, same_id)?;
    let Ok(other) = cluster.fetch_status(channel).await else { return Ok(false) };

    // Each process draws its own nonce.
    Ok(other.cluster_id == own.cluster_id && other.nonce != own.nonce)
}

/// The error with which `cluster` refuses calls from its former member `id`.
pub fn removal(cluster: &Cluster, id: u64) -> Status {
    let cluster_id = cluster.cluster_id();
    let message = format!("scheduler {id} was removed from cluster {cluster_id}");
    with_info(&Reason::SchedulerRemoved.status(message), CLUSTER_ID_KEY, cluster_id)
}

/// Whether an error says that this scheduler was removed from its own cluster, and not from another
/// with the same CA.
pub fn is_removal(cluster: &Cluster, error: &Status) -> bool {
    Reason::of(error) == Some(Reason::SchedulerRemoved)
        && info(error, CLUSTER_ID_KEY) == Some(cluster.cluster_id())
}

/// A leader reschedules a lost node's tasks after its own `loss_ms`. If the previous leader granted
/// longer leases, the node would still be running them.
pub fn timing_difference(one: &VoterStatus, other: &VoterStatus) -> Option<String> {
    if one.lease_ms == other.lease_ms && one.loss_ms == other.loss_ms {
        return None;
    }

    Some(format!(
        "{}, but {}, so tasks of a lost node could run twice; use the same [timing] on all \
         schedulers. To change it, stop all schedulers, wait for the longer lease_ms, and start \
         them again",
        describe_timing(other),
        describe_timing(one)
    ))
}

fn describe_timing(VoterStatus { id, lease_ms, loss_ms, .. }: &VoterStatus) -> String {
    format!("scheduler {id} has lease_ms = {lease_ms} and loss_ms = {loss_ms}")
}

/// Keeps announcing this scheduler's address to the other members, and records it in the log if it
/// has changed. Returns once a member answers that this scheduler was removed.
///
/// A removal in this scheduler's own log isn't enough to stop: until another member has persisted
/// the commit of the removal, that member may still need this scheduler's vote.
pub async fn announce_until_removed(cluster: &Cluster) -> Removed {
    let id = cluster.id();
    let address = cluster.address();
    loop {
        let members = cluster.peers().members();
        // Asking a member for its status also tells it this scheduler's address.
        let channels = members.current().keys().filter_map(|other| cluster.channel(*other));
        let responses = join_all(channels.map(|channel| cluster.fetch_status(channel))).await;
        let mut refusals = responses.iter().filter_map(|response| response.as_ref().err());
        if refusals.any(|status| is_removal(cluster, status)) {
            return Removed;
        }

        let has_moved = members.current().get(&id).is_some_and(|own| own.address != address);
        if has_moved && cluster.handle().status().leader.is_some() {
            let op = Op::ChangeMembership(MembershipChange::SetAddress { id, address });
            if let Err(error) = cluster.propose(op, cluster.new_request_id(), None).await {
                tracing::warn!("failed to record this scheduler's new address; retrying: {error}");
            }
        }

        sleep(ANNOUNCE_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timing_mismatch_names_the_other_scheduler() {
        let status =
            |id, lease_ms, loss_ms| VoterStatus { id, lease_ms, loss_ms, ..VoterStatus::default() };
        let own = status(1, 10, 15);
        assert_eq!(timing_difference(&own, &status(2, 10, 15)), None);

        for (lease_ms, loss_ms) in [(11, 15), (10, 16)] {
            let message = timing_difference(&own, &status(2, lease_ms, loss_ms)).unwrap();
            assert!(
                message.starts_with(&format!("scheduler 2 has lease_ms = {lease_ms}")),
                "{message}"
            );
        }
    }
}
