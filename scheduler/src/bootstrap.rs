//! Bootstraps a new cluster. This happens only on an operator's request, never automatically, because an
//! empty data directory could also mean a replaced machine or an unmounted disk of an existing cluster.

use crate::cluster::Cluster;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::internal::{InitializeRequest, VoterStatus};
use dray_proto::status::Reason;
use dray_proto::v1::{BootstrapClusterRequest, BootstrapClusterResponse};
use futures::future::try_join_all;
use scheduler_core::replica::BootstrapMembers;
use tonic::Status;

/// What a request to bootstrap the cluster has to do.
#[derive(Debug, PartialEq, Eq)]
enum BootstrapPlan {
    /// Initialize all schedulers as members of a new cluster. An interrupted bootstrap may have initialized
    /// some already.
    Initialize(BootstrapMembers),
    /// Nothing to do: all schedulers already belong to the cluster with this ID.
    Exists(String),
}

/// The reason why a request to bootstrap the cluster is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum BootstrapError {
    #[error("scheduler {id} at {address} is unreachable; start all schedulers and retry")]
    Unreachable { id: u64, address: String },
    #[error(
        "schedulers {0} and {1} have different [peers] or cluster_cidr settings; make them identical and restart the schedulers"
    )]
    ConfigsDiffer(u64, u64),
    #[error(
        "scheduler {id} already belongs to cluster {cluster}, but scheduler {other} does not; bootstrap cannot repair this, see \
        docs/recovery.md"
    )]
    HasCluster { id: u64, cluster: String, other: u64 },
    #[error(
        "node {node} is trying to connect to these schedulers, but {reason}. Check that the schedulers' disks are mounted and see \
        docs/recovery.md; --force bootstraps a new cluster, which that node will not join"
    )]
    NodesOfAnotherCluster { node: String, reason: String },
}

/// Bootstraps a cluster from all schedulers in this scheduler's configuration. Idempotent.
///
/// # Errors
/// Fails if a scheduler is unreachable, or if there are signs of an earlier cluster.
pub async fn run(
    cluster: &Cluster,
    request: &BootstrapClusterRequest,
) -> Result<BootstrapClusterResponse, Status> {
    let members = match plan(&cluster.statuses().await, request)? {
        BootstrapPlan::Initialize(members) => members,
        BootstrapPlan::Exists(cluster_id) => {
            return Ok(BootstrapClusterResponse { cluster_id, created: false });
        }
    };
    let found = cluster.voters().values().filter(|_| !request.validate_only).map(async |voter| match &voter
        .channel
    {
        None => bootstrap_local(cluster, members.clone()).await,
        Some(channel) => RaftServiceClient::new(channel.clone())
            .initialize(InitializeRequest { nonces: members.0.clone() })
            .await
            .map(drop),
    });
    try_join_all(found).await?;
    Ok(BootstrapClusterResponse { cluster_id: members.cluster().to_string(), created: true })
}

/// Initializes this scheduler as a member of the new cluster.
///
/// # Errors
/// Fails if this scheduler belongs to another cluster, or if `members` lacks this process's nonce.
pub async fn bootstrap_local(cluster: &Cluster, members: BootstrapMembers) -> Result<(), Status> {
    let (id, cluster_id) = (cluster.id(), members.cluster());
    let found = cluster.handle().bootstrap(members).await;
    let found = found.ok_or_else(|| Status::unavailable(format!("scheduler {id} is shutting down")))?;
    found.map_err(|error| Status::failed_precondition(format!("scheduler {id}: {error}")))?;
    tracing::info!(cluster = %cluster_id, "bootstrapped the cluster");
    Ok(())
}

/// Decides what a request to bootstrap the cluster must do, given each scheduler's status. `schedulers` must
/// not be empty.
fn plan(
    schedulers: &[VoterStatus],
    request: &BootstrapClusterRequest,
) -> Result<BootstrapPlan, BootstrapError> {
    if let Some(away) = schedulers.iter().find(|one| !one.reachable) {
        return Err(BootstrapError::Unreachable { id: away.id, address: away.address.clone() });
    }
    let first = &schedulers[0];
    let differs =
        |one: &&VoterStatus| (&one.voters, &one.cluster_cidr) != (&first.voters, &first.cluster_cidr);
    if let Some(other) = schedulers.iter().find(differs) {
        return Err(BootstrapError::ConfigsDiffer(first.id, other.id));
    }
    let members = BootstrapMembers(schedulers.iter().map(|one| (one.id, one.bootstrap_nonce)).collect());
    if let Some(member) = schedulers.iter().find(|one| !one.cluster_id.is_empty()) {
        let cluster = member.cluster_id.clone();
        return match schedulers.iter().find(|one| one.cluster_id != cluster) {
            None => Ok(BootstrapPlan::Exists(cluster)),
            Some(_) if cluster == members.cluster().to_string() => Ok(BootstrapPlan::Initialize(members)),
            Some(other) => Err(BootstrapError::HasCluster { id: member.id, cluster, other: other.id }),
        };
    }
    match schedulers.iter().flat_map(|one| &one.refused_nodes).min().filter(|_| !request.force) {
        Some((node, reason)) => {
            Err(BootstrapError::NodesOfAnotherCluster { node: node.clone(), reason: reason.clone() })
        }
        None => Ok(BootstrapPlan::Initialize(members)),
    }
}

impl From<BootstrapError> for Status {
    fn from(refused: BootstrapError) -> Status {
        let is_transient = matches!(refused, BootstrapError::Unreachable { .. });
        let reason = if is_transient { Reason::SchedulerUnreachable } else { Reason::BootstrapRefused };
        reason.status(refused.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(force: bool, edit: impl FnOnce(&mut [VoterStatus; 2])) -> Result<BootstrapPlan, BootstrapError> {
        let empty = |id| VoterStatus { id, reachable: true, bootstrap_nonce: 10 * id, ..Default::default() };
        let mut schedulers = [empty(1), empty(2)];
        edit(&mut schedulers);
        plan(&schedulers, &BootstrapClusterRequest { force, validate_only: false })
    }

    fn members() -> BootstrapMembers {
        BootstrapMembers([(1, 10), (2, 20)].into())
    }

    #[test]
    fn bootstrap_is_idempotent_and_resumable() {
        let id = members().cluster().to_string();
        assert_eq!(check(false, |_| {}), Ok(BootstrapPlan::Initialize(members())));
        assert_eq!(
            check(false, |all| all[1].cluster_id = id.clone()),
            Ok(BootstrapPlan::Initialize(members()))
        );
        let restarted = check(false, |all| all.iter_mut().for_each(|one| one.cluster_id = "c".into()));
        assert_eq!(restarted, Ok(BootstrapPlan::Exists("c".into())));
    }

    #[test]
    fn wiped_scheduler_is_not_bootstrapped_again() {
        let wiped = check(true, |all| {
            all[0].cluster_id = members().cluster().to_string();
            all[1].bootstrap_nonce = 21;
        });
        assert!(matches!(wiped, Err(BootstrapError::HasCluster { id: 1, other: 2, .. })), "{wiped:?}");
    }

    #[test]
    fn schedulers_must_be_reachable_with_same_config() {
        assert!(matches!(
            check(true, |all| all[1].reachable = false),
            Err(BootstrapError::Unreachable { id: 2, .. })
        ));
        assert_eq!(check(true, |all| all[1].voters = vec![2]), Err(BootstrapError::ConfigsDiffer(1, 2)));
        assert_eq!(
            check(true, |all| all[1].cluster_cidr = "x".into()),
            Err(BootstrapError::ConfigsDiffer(1, 2))
        );
    }

    #[test]
    fn nodes_of_earlier_cluster_require_force() {
        let calls = |all: &mut [VoterStatus; 2]| all[1].refused_nodes = [("n".into(), "why".into())].into();
        assert!(matches!(check(false, calls), Err(BootstrapError::NodesOfAnotherCluster { .. })));
        assert_eq!(check(true, calls), Ok(BootstrapPlan::Initialize(members())));
    }
}
