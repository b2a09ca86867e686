//! Which version of the transfer protocol the two agents of a move use.
//!
//! Agents are upgraded one after the other, so a move may have a newer agent on one side than on the other. Before the
//! source sends anything of a container, the target says which versions it speaks, and the source chooses the highest
//! that both speak. If there is none, the move is refused, and the refusal names the node that is behind.
//!
//! Until Dray 1.0 there is one version.

use dray_model::NodeName;
use std::fmt;

/// The version of the transfer protocol that this release speaks.
pub const TRANSFER_PROTOCOL: u32 = 1;

/// The versions that an agent speaks: all from the oldest to the newest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The lowest version.
    pub oldest: u32,
    /// The highest version.
    pub newest: u32,
}

impl Versions {
    /// One version only.
    pub fn only(version: u32) -> Versions {
        Versions { oldest: version, newest: version }
    }
}

/// One side of a move.
#[derive(Debug, Clone, Copy)]
pub struct Side<'a> {
    /// The node.
    pub node: &'a NodeName,
    /// What its agent speaks.
    pub speaks: Versions,
}

/// Two agents have no version in common.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoneInCommon {
    /// The node with the older agent.
    behind: NodeName,
    /// The newest version that the older agent speaks.
    newest: u32,
    /// The oldest version that the other agent speaks.
    needed: u32,
}

impl fmt::Display for NoneInCommon {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let NoneInCommon { behind, newest, needed } = self;
        write!(
            f,
            "the agent of {behind} is too old for this move: it speaks version {newest} of the transfer protocol, and \
             the other agent speaks {needed} and later; upgrade Dray on {behind}"
        )
    }
}

impl std::error::Error for NoneInCommon {}

/// Chooses the version for a move: the highest that both agents speak.
///
/// # Errors
/// When there is none. The error names the node to upgrade.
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
