//! `ClusterService`: status, membership, backups and recovery.

use dray_api::summary;
use dray_model::NodeName;
use dray_proto::internal::VoterStatus;
use dray_proto::rpc::Streaming;
use dray_proto::time::from_ms;
use dray_proto::v1 as wire;
use dray_scheduler_core::trust::UnapprovedClaims;
use dray_scheduler_core::{Op, Reply, State, conditions};
use tonic::{Request, Response, Status};
use wire::cluster_service_server::ClusterService;

use super::error::parse_optional;
use super::kind::text;
use super::stream::ResponseStream;
use super::{Api, WriteOptions};
use crate::cluster::RpcResult;
use crate::cluster::trust::rotation_blocker;

impl ClusterService for Api {
    type BackupClusterStream = ResponseStream<wire::Chunk>;

    /// Works without a leader, which is when users need the status most.
    async fn get_cluster(&self, _: Request<wire::GetClusterRequest>) -> RpcResult<wire::Cluster> {
        let statuses = self.cluster.statuses().await;
        let state = self.stale_snapshot();
        let mut cluster = wire::Cluster {
            key_number: state.trust().key_number(),
            key_rotation: rotation_blocker(&state, &statuses, self.cluster.now_ms())
                .unwrap_or_default(),
            unapproved_nodes: state.trust().unapproved().map(render_unapproved).collect(),
            unconnected_nodes: state.trust().unconnected().map(ToString::to_string).collect(),
            token_expires_at: self
                .caller
                .as_ref()
                .and_then(|caller| caller.identity().near_expiry_ms(self.cluster.now_ms()))
                .and_then(from_ms),
            cluster_cidr: state.cidr().to_string(),
            index: state.applied(),
            schedulers: statuses
                .into_iter()
                .map(|status| render_scheduler(&state, status))
                .collect(),
            removed_schedulers: state.members().removed().iter().copied().collect(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version: state.cluster_version().number(),
            cluster_id: state.identity().cluster().map(|id| id.to_string()).unwrap_or_default(),
            generation: state.identity().generation(),
            hold: render_hold(&state),
            nodes: Some(count_nodes(&state)),
            summary: None,
        };

        cluster.summary = Some(summary::cluster::of(&cluster));
        Ok(Response::new(cluster))
    }

    async fn bootstrap_cluster(
        &self,
        request: Request<wire::BootstrapClusterRequest>,
    ) -> RpcResult<wire::BootstrapClusterResponse> {
        self.check_is_local()?;
        Ok(Response::new(self.bootstrap(request.into_inner()).await?))
    }

    async fn add_scheduler(
        &self,
        request: Request<wire::AddSchedulerRequest>,
    ) -> RpcResult<wire::SchedulerStatus> {
        let status = self.add_member(request.into_inner()).await?;
        Ok(Response::new(render_scheduler(&self.stale_snapshot(), status)))
    }

    async fn remove_scheduler(
        &self,
        request: Request<wire::RemoveSchedulerRequest>,
    ) -> RpcResult<wire::RemoveSchedulerResponse> {
        Ok(Response::new(self.remove(request.into_inner()).await?))
    }

    async fn backup_cluster(
        &self,
        _: Request<wire::BackupClusterRequest>,
    ) -> RpcResult<Self::BackupClusterStream> {
        Ok(Response::new(self.back_up().await?))
    }

    async fn restore_cluster(
        &self,
        request: Request<Streaming<wire::RestoreClusterRequest>>,
    ) -> RpcResult<wire::RestoreClusterResponse> {
        Ok(Response::new(self.restore(request.into_inner()).await?))
    }

    async fn recover_cluster(
        &self,
        request: Request<wire::RecoverClusterRequest>,
    ) -> RpcResult<wire::RecoverClusterResponse> {
        Ok(Response::new(self.recover(request.into_inner().validate_only).await?))
    }

    /// Ends the cluster's hold by merging the nodes' reports into the state, and returns the
    /// differences. With the `etag` of a dry run, fails if the reports have changed since.
    async fn resume_cluster(
        &self,
        request: Request<wire::ResumeClusterRequest>,
    ) -> RpcResult<wire::ResumeClusterResponse> {
        let wire::ResumeClusterRequest { request_id, validate_only, ignore_missing_nodes, etag } =
            request.into_inner();
        let confirmed_etag = parse_optional(&etag, "etag")?;
        let op = Op::ResumeCluster { ignore_missing_nodes, etag: confirmed_etag };
        let (state, reply) = self.write(op, WriteOptions { request_id, validate_only }).await?;
        let Reply::Resumed { differences, missing_nodes, etag: reports_etag } = reply else {
            return Err(Status::internal("resuming did not return the differences"));
        };

        let differences = differences.into_iter().map(|difference| wire::Difference {
            object: difference.object,
            change: difference.change,
        });
        Ok(Response::new(wire::ResumeClusterResponse {
            generation: state.identity().generation(),
            differences: differences.collect(),
            etag: reports_etag.to_string(),
            missing_nodes: missing_nodes.into_iter().map(Into::into).collect(),
        }))
    }
}

fn count_nodes(state: &State) -> wire::ReadyCount {
    let mut count = wire::ReadyCount::default();
    for node in state.nodes().values() {
        count.all += 1;
        count.ready += u32::from(conditions::is_node_ready(state, node));
    }
    count
}

fn render_hold(state: &State) -> Option<wire::ClusterHold> {
    let hold = state.identity().hold()?;
    Some(wire::ClusterHold {
        since: from_ms(hold.since_ms),
        nodes: hold.nodes.iter().map(|(node, seen)| (node.to_string(), seen.index)).collect(),
        missing_nodes: state.missing_nodes().into_iter().map(Into::into).collect(),
    })
}

fn render_scheduler(state: &State, status: VoterStatus) -> wire::SchedulerStatus {
    wire::SchedulerStatus {
        id: status.id,
        learner: state.members().voters().all(|voter| voter != status.id),
        address: status.address,
        leader: status.leader,
        reachable: status.reachable,
        term: status.term,
        applied: status.applied,
        version: status.version,
        cluster_version: status.cluster_version,
        cluster_id: status.cluster_id,
        refused_nodes: status.refused_nodes,
        backup_error: status.backup_error,
    }
}

fn render_unapproved((node, claims): (&NodeName, UnapprovedClaims)) -> wire::UnapprovedNode {
    let (peer_address, underlay_ip) = claims.addresses.unzip();
    wire::UnapprovedNode {
        name: node.to_string(),
        claims: claims.text,
        peer_address: text(peer_address.as_ref()),
        underlay_ip: text(underlay_ip.as_ref()),
        labels_or_capacity: claims.labels_or_capacity,
    }
}
