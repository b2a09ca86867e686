//! Negotiates the transfer protocol version between the two agents of a migration.
//!
//! Agents are upgraded one at a time, so source and target may run different releases. Before the
//! source sends any container data, the target reports the versions that it supports, and the
//! source picks the highest common one. If there is none, the migration is refused with an error
//! that names the outdated node.

use dray_model::NodeName;

/// This release's version of the transfer protocol, which node agents use to migrate containers.
pub const TRANSFER_PROTOCOL: u32 = 1;

/// The inclusive range of transfer protocol versions that an agent supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VersionRange {
    pub oldest: u32,
    pub newest: u32,
}

impl VersionRange {
    /// Creates a protocol version range that contains only `version`.
    pub fn only(version: u32) -> VersionRange {
        VersionRange { oldest: version, newest: version }
    }
}

/// The source or target agent of a migration, with the transfer protocol versions that it supports.
#[derive(Debug, Clone, Copy)]
pub struct TransferPeer<'a> {
    pub node: &'a NodeName,
    pub supported: VersionRange,
}

/// The error returned when two agents have no transfer protocol version in common.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the agent of {behind} is too old for this migration: it supports transfer protocol version \
     {newest}, but the other agent requires {needed} or later; upgrade Dray on {behind}"
)]
pub struct NoCommonVersion {
    /// The node with the older agent.
    behind: NodeName,
    /// The newest transfer protocol version that the older agent supports.
    newest: u32,
    /// The oldest transfer protocol version that the newer agent supports.
    needed: u32,
}

/// Returns the highest transfer protocol version that both agents support.
///
/// # Errors
/// Fails if there is no common version. The error names the node to upgrade.
pub fn negotiate(one: TransferPeer<'_>, other: TransferPeer<'_>) -> Result<u32, NoCommonVersion> {
    let (older, newer) =
        if one.supported.newest < other.supported.newest { (one, other) } else { (other, one) };
    let newest = older.supported.newest;
    let needed = newer.supported.oldest;
    if newest >= needed {
        Ok(newest)
    } else {
        Err(NoCommonVersion { behind: older.node.clone(), newest, needed })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_highest_common_version_or_names_old_node() {
        let [source, target] = ["node-1", "node-2"].map(|name| name.parse::<NodeName>().unwrap());
        let check = |source_speaks: (u32, u32),
                     target_speaks: (u32, u32),
                     chosen: Result<u32, &str>| {
            let speaks = |(oldest, newest)| VersionRange { oldest, newest };
            let source = TransferPeer { node: &source, supported: speaks(source_speaks) };
            let target = TransferPeer { node: &target, supported: speaks(target_speaks) };
            let agreed = negotiate(source, target).map_err(|refused| refused.behind.to_string());

            assert_eq!(
                agreed,
                chosen.map_err(str::to_owned),
                "{source_speaks:?} and {target_speaks:?}"
            );
        };
        check((1, 2), (1, 2), Ok(2));
        check((1, 2), (1, 1), Ok(1));
        check((1, 1), (1, 2), Ok(1));
        check((2, 4), (1, 3), Ok(3));
        check((2, 2), (1, 4), Ok(2));
        check((3, 4), (1, 2), Err("node-2"));

        check((1, 1), (2, 3), Err("node-1"));
    }

    #[test]
    fn error_suggests_upgrade() {
        let [old, new] = ["old", "new"].map(|name| name.parse::<NodeName>().unwrap());
        let refused = negotiate(
            TransferPeer { node: &old, supported: VersionRange::only(1) },
            TransferPeer { node: &new, supported: VersionRange { oldest: 2, newest: 3 } },
        );
        let message = refused.unwrap_err().to_string();

        assert!(
            message.contains("the agent of old is too old")
                && message.ends_with("upgrade Dray on old"),
            "{message}"
        );
    }
}
