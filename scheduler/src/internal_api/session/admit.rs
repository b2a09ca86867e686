//! Decides whether a node agent may receive assignments from this scheduler, which is unsafe if its
//! Raft log has lost entries. See [`dray_scheduler_core::admission`].

use std::time::Duration;

use dray_model::{LogMismatch, LogPosition, NodeName};
use dray_proto::status::Reason;
use dray_scheduler_core::apply::plan_record_held_node;
use dray_scheduler_core::state::HeldNode;
use dray_scheduler_core::{Op, Refusal};
use tokio::time::timeout;
use tonic::Status;

use super::SessionService;
use crate::api::error::refusal_status;
use crate::cluster::NodeRejection;
use crate::raft::error::ReadError;

/// How long a node agent is kept waiting while a new leader collects the Raft log positions that
/// the other nodes have seen, to check that its log has lost no entries. Longer than the agent's
/// retry delay, and shorter than its timeout.
const ADMISSION_WAIT: Duration = Duration::from_millis(1_500);

impl SessionService {
    /// Admits a node agent's session. Succeeds once this scheduler is the Raft leader, is ready to
    /// serve agents, and its Raft log contains the position that the node has `seen`.
    pub(super) async fn admit(
        &self,
        node: &NodeName,
        seen: Option<LogPosition>,
    ) -> Result<(), Status> {
        let handle = self.cluster.handle();
        let check_position = || handle.view(|state| state.identity().check_contains(seen.as_ref()));
        match check_position() {
            // A log that is merely behind the node isn't an error yet, because this scheduler may
            // be a follower. The position is checked again below, once this scheduler is known to
            // lead. Until then, clear any earlier rejection that `cluster status` shows.
            Ok(()) | Err(LogMismatch::Behind { .. }) => self.cluster.record_rejection(node, None),
            Err(mismatch) => return Err(self.refuse(node, mismatch)),
        }

        handle.cluster_id().ok_or(ReadError::Uninitialized)?;
        self.ensure_leader().await?;
        let term = handle.status().term;
        if let Err(LogMismatch::Behind { seen }) = check_position() {
            return Err(self.hold_and_refuse(node, seen, term).await);
        }

        // The log contains the node's position. Record that, because a new leader serves no node
        // until enough of them have reported their positions.
        self.sessions.admission().record_response(term, node);
        if self.is_on_hold() {
            return Err(refusal_status(Refusal::ClusterOnHold));
        }

        let serving = timeout(ADMISSION_WAIT, self.sessions.until_serving()).await;
        serving.map_err(|_| {
            Status::unavailable(
                "the new leader is waiting for the other nodes to report their log positions, to \
                 check that its Raft log is complete",
            )
        })
    }

    /// Records a node's report in the log, if the cluster is on hold.
    pub(super) async fn record_held_node(
        &self,
        node: &NodeName,
        report: HeldNode,
    ) -> Result<(), Status> {
        if let Some(op) =
            self.cluster.handle().view(|state| plan_record_held_node(state, node, report))
        {
            self.cluster.propose_as_leader(op).await?;
        }
        Ok(())
    }

    /// Handles a node that has `seen` more of the log than this leader has, and returns the error
    /// for it. The cluster goes on hold, unless the node isn't trusted to cause that.
    async fn hold_and_refuse(&self, node: &NodeName, seen: LogPosition, term: u64) -> Status {
        // Spawn a task, so that a node that cancels its RPC can't cause a hold without its position
        // being recorded.
        let holding = tokio::spawn(self.clone().hold_cluster(node.clone(), seen, term));
        match holding.await {
            Err(interrupted) => Status::internal(interrupted.to_string()),
            Ok(Err(status)) => status,
            Ok(Ok(())) if self.is_on_hold() => refusal_status(Refusal::ClusterOnHold),
            Ok(Ok(())) => self.refuse(node, LogMismatch::Behind { seen }),
        }
    }

    /// Puts the cluster on hold (blocks all changes), because a node has seen a later Raft log
    /// position than the leader has, so the log must have lost entries.
    async fn hold_cluster(
        self,
        node: NodeName,
        seen: LogPosition,
        term: u64,
    ) -> Result<(), Status> {
        // Confirm leadership first: a deposed leader also lags, and must not mistake that for lost
        // entries.
        self.cluster.local_read_index().await?;

        // As a rule, a node can't cause a hold once it has reported its position to this leader, so
        // that a malicious node can't halt the cluster repeatedly.
        let may_hold = self
            .cluster
            .handle()
            .view(|state| self.sessions.admission().may_hold(state, term, &node, &seen));
        if !may_hold {
            return Ok(());
        }

        let op = Op::HoldCluster { node: node.clone(), seen };
        self.cluster.propose_as_leader(op).await?;
        self.sessions.admission().record_response(term, &node);
        tracing::error!(
            %node,
            "the cluster is on hold: {}; see docs/recovery.md",
            LogMismatch::Behind { seen }
        );

        Ok(())
    }

    fn is_on_hold(&self) -> bool {
        self.cluster.handle().view(|state| state.identity().is_on_hold())
    }

    fn refuse(&self, node: &NodeName, mismatch: LogMismatch) -> Status {
        self.cluster.record_rejection(node, Some(NodeRejection::Log(mismatch)));
        Reason::LogMismatch.status(mismatch.to_string())
    }
}
