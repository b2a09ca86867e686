//! Negotiates the transfer protocol version for a migration.

use anyhow::{Context as _, Result};
use dray_agent_core::versions::{TransferPeer, VersionRange, negotiate};
use dray_model::NodeName;
use dray_proto::internal::OfferResponse;

use crate::transfer::versions;

/// Returns the highest transfer protocol version that both this agent and the migration's target
/// support. If there is none, the error names the node to upgrade.
pub(crate) fn choose(source: &NodeName, target: &NodeName, offer: &OfferResponse) -> Result<u32> {
    let offered = offer
        .versions
        .with_context(|| format!("{target} did not report its transfer protocol versions"))?;
    let supported = VersionRange { oldest: offered.oldest, newest: offered.newest };
    let source = TransferPeer { node: source, supported: versions() };
    Ok(negotiate(source, TransferPeer { node: target, supported })?)
}
