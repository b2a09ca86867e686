//! Negotiates the transfer protocol version between the two agents of a migration.
//!
//! Agents are upgraded one at a time, so source and target may run different releases. Before the source
//! sends any container data, the target reports the versions that it supports, and the source picks the
//! highest common one. If there is none, the migration is refused with an error that names the outdated node.
//!
//! Until Dray 1.0 there is only one version.

use dray_model::NodeName;
use std::fmt;

/// The transfer protocol version of this release.
pub const TRANSFER_PROTOCOL: u32 = 1;

/// The inclusive range of transfer protocol versions that an agent supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    pub oldest: u32,
    pub newest: u32,
}

impl Versions {
    /// Creates a range that contains only `version`.
    pub fn only(version: u32) -> Versions {
        Versions { oldest: version, newest: version }
    }
}

/// One of the two agents in a version negotiation.
#[derive(Debug, Clone, Copy)]
pub struct Side<'a> {
    pub node: &'a NodeName,
    pub speaks: Versions,
}

/// The error returned when two agents have no transfer protocol version in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoneInCommon {
    /// The node with the older agent.
    behind: NodeName,
    /// The newest version that the older agent supports.
    newest: u32,
    /// The oldest version that the newer agent supports.
    needed: u32,
}

impl fmt::Display for NoneInCommon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NoneInCommon { behind, newest, needed } = self;
        write!(
            f,
            "the agent of {behind} is too old for this migration: it supports transfer protocol version {newest}, but \
            the other agent requires {needed} or later; upgrade Dray on {behind}"
        )
    }
}

impl std::error::Error for NoneInCommon {}

/// Returns the highest transfer protocol version that both agents support.
///
/// # Errors
/// Fails if there is no common version. The error names the node to upgrade.
pub fn agree(one: Side<'_>, other: Side<'_>) -> Result<u32, NoneInCommon> {
    let (older, newer) = if one.speaks.newest < other.speaks.newest { (one, other) } else { (other, one) };
    let (newest, needed) = (older.speaks.newest, newer.speaks.oldest);
    match newest >= needed {
        true => Ok(newest),
        false => Err(NoneInCommon { behind: older.node.clone(), newest, needed }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_highest_common_version_is_used_and_who_is_behind_is_named() {
        let [source, target] = ["node-1", "node-2"].map(|name| name.parse::<NodeName>().unwrap());
        let check = |source_speaks: (u32, u32), target_speaks: (u32, u32), chosen: Result<u32, &str>| {
            let speaks = |(oldest, newest)| Versions { oldest, newest };
            let source = Side { node: &source, speaks: speaks(source_speaks) };
            let target = Side { node: &target, speaks: speaks(target_speaks) };
            let agreed = agree(source, target).map_err(|refused| refused.behind.to_string());
            assert_eq!(agreed, chosen.map_err(str::to_owned), "{source_speaks:?} and {target_speaks:?}");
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
    fn the_refusal_says_what_to_do() {
        let [old, new] = ["old", "new"].map(|name| name.parse::<NodeName>().unwrap());
        let refused = agree(
            Side { node: &old, speaks: Versions::only(1) },
            Side { node: &new, speaks: Versions { oldest: 2, newest: 3 } },
        );
        let says = refused.unwrap_err().to_string();
        assert!(
            says.contains("the agent of old is too old") && says.ends_with("upgrade Dray on old"),
            "{says}"
        );
    }
}
