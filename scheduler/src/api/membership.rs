//! Bootstraps a cluster, and adds and removes its schedulers.

use std::net::SocketAddr;

use dray_pki::connect::ExpectedPeer;
use dray_proto::internal::raft_service_client::RaftServiceClient;
use dray_proto::internal::{InitializeRequest, VoterStatus};
use dray_proto::status::{Reason, cause};
use dray_proto::v1 as wire;
use dray_scheduler_core::membership::MembershipChange;
use dray_scheduler_core::{ClusterVersion, Op};
use tonic::Status;
use tonic::transport::Channel;

use super::access::objects_of;
use super::error::parse_field;
use super::{Api, WriteOptions};
use crate::cluster::membership::{is_removal, timing_difference};
use crate::cluster::upgrade_blocker;
use crate::raft::error::ReadError;

impl Api {
    /// Founds a cluster. This never happens automatically, because an empty data directory could
    /// also mean a replaced machine or an unmounted disk.
    pub(super) async fn bootstrap(
        &self,
        request: wire::BootstrapClusterRequest,
    ) -> Result<wire::BootstrapClusterResponse, Status> {
        let local = self.cluster.local_status();
        // A scheduler that already has a cluster succeeds without doing anything.
        let is_new = local.cluster_id.is_empty();
        if is_new
            && !request.force
            && let Some(sign) = self.sign_of_lost_data(&local)
        {
            return Err(Reason::BootstrapRefused.status(format!(
                "{sign}. Check that the schedulers' disks are mounted and see docs/recovery.md; \
                 --force bootstraps a new cluster, which the nodes of the old one will not join"
            )));
        }

        // Authorize and audit the call by the local state, because there may be no leader yet.
        self.authorize_without_leader(request.validate_only).await?;
        if is_new && !request.validate_only {
            self.cluster.handle().bootstrap(self.cluster.address()).await?;
            tracing::info!("bootstrapped the cluster");
        }

        Ok(wire::BootstrapClusterResponse {
            cluster_id: self.cluster.cluster_id(),
            created: is_new,
        })
    }

    /// Describes a node or scheduler of an existing cluster that has contacted this scheduler,
    /// which suggests that this scheduler has lost its data.
    fn sign_of_lost_data(&self, local: &VoterStatus) -> Option<String> {
        if let Some((node, why)) = local.refused_nodes.iter().next() {
            return Some(format!("node {node} is trying to connect, but {why}"));
        }

        let other_cluster = self.cluster.other_cluster();
        other_cluster.map(|id| format!("cluster {id} has contacted this scheduler"))
    }

    /// Adds the scheduler at an address as a learner and sends it the state, or records a member's
    /// new address. Returns its status.
    pub(super) async fn add_member(
        &self,
        request: wire::AddSchedulerRequest,
    ) -> Result<VoterStatus, Status> {
        let address: SocketAddr = parse_field(&request.address, "address")?;
        let local = self.cluster.local_status();
        if local.cluster_id.is_empty() {
            return Err(ReadError::Uninitialized.into());
        }

        let channel = self.cluster.peers().connect(address, ExpectedPeer::AnyScheduler);
        let channel = channel.map_err(|error| Status::internal(error.to_string()))?;
        let candidate = match self.cluster.fetch_status(channel.clone()).await {
            Ok(status) => status,
            // The other scheduler says that this one has been removed from the cluster.
            Err(why) if is_removal(&self.cluster, &why) => return Err(ReadError::Removed.into()),
            Err(why) => return Err(unreachable(address, &why)),
        };

        let version = self.stale_snapshot().cluster_version();
        if let Some(problem) = incompatibility(&local, &candidate, address, version) {
            return Err(Reason::MembershipRefused.status(problem));
        }

        let id = candidate.id;
        // A scheduler without a cluster ID has no data. Any other belongs to this cluster already.
        let is_new = candidate.cluster_id.is_empty();
        let change = if is_new {
            MembershipChange::Add { id, address, nonce: candidate.nonce }
        } else {
            MembershipChange::SetAddress { id, address }
        };

        // Use the new address even before the log has it, because the quorum for that change may
        // include the member that has moved.
        if !is_new && !request.validate_only {
            self.cluster.peers().announce(id, address);
        }

        self.write(
            Op::ChangeMembership(change),
            WriteOptions::without_request_id(request.validate_only),
        )
        .await?;
        if is_new && !request.validate_only {
            self.send_state(id, channel).await?;
        }

        Ok(candidate)
    }

    async fn send_state(&self, id: u64, channel: Channel) -> Result<(), Status> {
        let draft = self.cluster.handle().draft();
        let encoded = tokio::task::spawn_blocking(|| draft.finish()).await;
        let encoded = encoded
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| Status::internal("failed to encode the state"))?;
        let request = InitializeRequest { snapshot: encoded.bytes.to_vec().into() };

        RaftServiceClient::new(channel).initialize(request).await.map(drop).map_err(|status| {
            Reason::MembershipRefused.status(format!(
                "scheduler {id} was added as a learner, but sending it the cluster's state \
                 failed: {}; repeat the request, or remove the scheduler",
                cause(&status)
            ))
        })
    }

    pub(super) async fn remove(
        &self,
        request: wire::RemoveSchedulerRequest,
    ) -> Result<wire::RemoveSchedulerResponse, Status> {
        let wire::RemoveSchedulerRequest { id, request_id, validate_only } = request;
        self.read_barrier().await?;
        let cluster_id = self.cluster.cluster_id();
        let statuses = self.cluster.statuses().await;
        let (available, unavailable): (Vec<_>, Vec<_>) =
            statuses.iter().partition(|one| one.cluster_id == cluster_id);
        let unavailable = unavailable.iter().map(|one| one.id).collect();
        let op = Op::ChangeMembership(MembershipChange::Remove { id, unavailable });

        if !validate_only && available.iter().any(|one| one.id == id) {
            // This call's own audit entry comes first, because it may be in the log that is copied.
            self.authorize(&objects_of(&op), "").await?;
            self.write(op.clone(), WriteOptions::without_request_id(true)).await?;
            let heirs: Vec<_> =
                available.iter().map(|one| one.id).filter(|one| *one != id).collect();
            self.hand_over_audit_log(id, &heirs).await?;
        }

        let written = self.write(op, WriteOptions { request_id, validate_only }).await;
        let has_leader = !self.cluster.is_cut_off();
        let (state, _) = written.map_err(|error| removal_error(error, id, has_leader))?;
        let voters = u32::try_from(state.members().voters().count()).unwrap_or(u32::MAX);
        Ok(wire::RemoveSchedulerResponse { voters })
    }
}

/// Explains why scheduler `id` wasn't removed. A leader defers a removal until it replicates to a
/// quorum of the remaining voters. If it never does, the write fails as if there were no leader.
fn removal_error(error: Status, id: u64, has_leader: bool) -> Status {
    if !has_leader || Reason::of(&error) != Some(Reason::NoLeader) {
        return error;
    }

    Reason::MembershipRefused.status(format!(
        "scheduler {id} was not removed, because the leader doesn't reach a quorum of the \
         remaining schedulers; run `clusterctl cluster status` on the leader's machine to see \
         which are unreachable, and retry"
    ))
}

/// Returns why `other`, which was found at `address`, can't be in a cluster with `own`.
fn incompatibility(
    own: &VoterStatus,
    other: &VoterStatus,
    address: SocketAddr,
    version: ClusterVersion,
) -> Option<String> {
    let id = other.id;
    let theirs = &other.cluster_id;
    if !theirs.is_empty() && *theirs != own.cluster_id {
        return Some(format!(
            "scheduler {id} at {address} belongs to cluster {theirs}; see docs/recovery.md before \
             you change any data"
        ));
    }
    if other.address != address.to_string() {
        return Some(format!(
            "scheduler {id} advertises {}, not {address}; use that address, or set its `advertise`",
            other.address
        ));
    }
    if other.cluster_cidr != own.cluster_cidr {
        return Some(format!(
            "scheduler {id} has cluster_cidr {}; set it to {}",
            other.cluster_cidr, own.cluster_cidr
        ));
    }
    if let Some(old) = upgrade_blocker(other, version) {
        return Some(format!(
            "{old}, but the cluster is at version {version}; install the release that the others \
             run"
        ));
    }

    timing_difference(own, other)
}

fn unreachable(address: SocketAddr, why: &Status) -> Status {
    Reason::SchedulerUnreachable.status(format!(
        "no scheduler of this cluster responds at {address}: {}; check that it runs, with this \
         cluster's newest key",
        cause(why)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deferred_removal_is_not_blamed_on_an_election() {
        let reason = |original: Reason, has_leader| {
            Reason::of(&removal_error(original.status("failed"), 2, has_leader))
        };
        assert_eq!(reason(Reason::NoLeader, true), Some(Reason::MembershipRefused));
        assert_eq!(reason(Reason::NoLeader, false), Some(Reason::NoLeader));
        assert_eq!(reason(Reason::OutcomeUnknown, true), Some(Reason::OutcomeUnknown));
    }

    #[test]
    fn incompatibility_names_the_setting() {
        let address = "10.0.0.2:7000";
        let fitting = VoterStatus {
            id: 2,
            reachable: true,
            address: address.into(),
            cluster_version: 1,
            ..Default::default()
        };
        let own = VoterStatus { id: 1, cluster_id: "c".into(), ..fitting.clone() };

        let check = |edit: fn(&mut VoterStatus), word: Option<&str>| {
            let mut other = fitting.clone();
            edit(&mut other);
            let problem =
                incompatibility(&own, &other, address.parse().unwrap(), ClusterVersion::FIRST);
            assert_eq!(problem.is_some(), word.is_some(), "{problem:?}");
            assert!(
                problem.zip(word).is_none_or(|(problem, word)| problem.contains(word)),
                "{word:?}"
            );
        };
        check(|_| {}, None);
        check(|other| other.cluster_id = "c".into(), None);
        check(|other| other.cluster_id = "d".into(), Some("belongs to cluster d"));
        check(|other| other.address = "10.0.0.3:7000".into(), Some("`advertise`"));
        check(|other| other.cluster_cidr = "10.1.0.0/16".into(), Some("cluster_cidr"));
        check(|other| other.cluster_version = 0, Some("install the release"));

        check(|other| other.lease_ms = 7, Some("[timing]"));
    }
}
