//! The version of the transfer protocol, with which node agents migrate tasks.
//!
//! An agent has exactly one version, and migrates only with agents that have the same. Volume
//! replication and the copies of images and checkpoints don't depend on it.

use std::cmp::Ordering;

use dray_model::NodeName;

/// This release's version of the transfer protocol. A patch release must not change it, because the
/// scheduler tells compatible agents by their major and minor version.
pub const TRANSFER_PROTOCOL: u32 = 2;

/// The source or target agent of a migration, with its version of the transfer protocol.
#[derive(Debug, Clone, Copy)]
pub struct TransferPeer<'a> {
    pub node: &'a NodeName,
    pub version: u32,
}

/// The error returned when the agents of a migration have different transfer protocols.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the agent of {behind} is too old for this migration: it has transfer protocol version {has}, \
     but the other agent has {needed}; upgrade Dray on {behind}"
)]
pub struct VersionMismatch {
    /// The node with the older agent.
    behind: NodeName,
    has: u32,
    needed: u32,
}

/// Checks that two agents can migrate a task between them.
///
/// # Errors
/// Fails if their versions differ. The error names the node to upgrade.
pub fn check_versions(
    one: TransferPeer<'_>,
    other: TransferPeer<'_>,
) -> Result<(), VersionMismatch> {
    let (older, newer) = match one.version.cmp(&other.version) {
        Ordering::Equal => return Ok(()),
        Ordering::Less => (one, other),
        Ordering::Greater => (other, one),
    };
    Err(VersionMismatch { behind: older.node.clone(), has: older.version, needed: newer.version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_versions_are_refused_and_the_older_node_is_named() {
        let [old, new] = ["old", "new"].map(|name| name.parse::<NodeName>().unwrap());
        let old = TransferPeer { node: &old, version: 1 };
        let new = TransferPeer { node: &new, version: 2 };
        assert_eq!(check_versions(new, new), Ok(()));

        for refused in [check_versions(old, new), check_versions(new, old)] {
            assert_eq!(
                refused.unwrap_err().to_string(),
                "the agent of old is too old for this migration: it has transfer protocol version \
                 1, but the other agent has 2; upgrade Dray on old"
            );
        }
    }
}
