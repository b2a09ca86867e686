//! Describes an outgoing transfer: the task, the parameters and the stream.

use std::net::Ipv4Addr;

use dray_model::NodeName;
use dray_model::assignment::MigrationAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::MigrationParams;
use tokio_util::sync::CancellationToken;

use super::MigrationSource;
use super::stream::MigrationStream;
use super::task::DumpCandidate;

/// A migration or checkpoint in progress on the source node: the task, and the stream that its
/// state is sent to.
pub(super) struct OutgoingTransfer<'a> {
    pub(super) source: &'a MigrationSource,
    pub(super) id: &'a InstanceId,
    pub(super) request: TransferRequest,
    pub(super) cancel: &'a CancellationToken,
    pub(super) candidate: DumpCandidate,
    pub(super) stream: MigrationStream,
}

/// The parameters for copying a task's state, either to a migration's target or into a checkpoint.
#[derive(Debug, Clone)]
pub(super) struct TransferRequest {
    pub(super) params: MigrationParams,
    pub(super) ip: Ipv4Addr,
    pub(super) deadline_ms: Option<u64>,
    /// The destination node: the migration target, or this node for a checkpoint.
    pub(super) to: NodeName,
    /// The migration, or `None` when taking a checkpoint.
    pub(super) migration: Option<MigrationAssignment>,
}
