//! Refuses migrations with agents that have another version of the transfer protocol.

use dray_agent_core::versions::{TRANSFER_PROTOCOL, TransferPeer, VersionMismatch, check_versions};
use dray_model::NodeName;
use dray_proto::internal::OfferResponse;

/// Returns this agent's version of the transfer protocol.
pub(crate) fn own() -> u32 {
    dray_proto::version::newest(TRANSFER_PROTOCOL)
}

/// Checks the version of the other agent of a migration, which runs on `peer`.
pub(crate) fn check(here: &NodeName, peer: &NodeName, version: u32) -> Result<(), VersionMismatch> {
    check_versions(
        TransferPeer { node: here, version: own() },
        TransferPeer { node: peer, version },
    )
}

/// Checks the version in the offer of a migration's target.
pub(crate) fn check_offer(
    here: &NodeName,
    target: &NodeName,
    offer: &OfferResponse,
) -> Result<(), VersionMismatch> {
    check(here, target, offer.versions.unwrap_or_default().newest)
}
