//! The entries of a workload's `allowFrom`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{IdError, WorkloadName, is_label};
use crate::namespace;
use crate::text::string_conversions;

/// Who may connect to a workload.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Peer {
    /// `node`: host processes on the nodes.
    Nodes,
    /// `web` or `web.shop`: the tasks of a workload, whose name is relative to the namespace of the
    /// rule.
    Workload(String),
    /// `namespace/shop`: all tasks in a namespace.
    Namespace(String),
}

impl Peer {
    /// The spelling of [`Peer::Nodes`], which therefore can't be a workload's name.
    pub const NODES: &str = "node";

    /// Returns the workload that an entry in the rules of `owner` names.
    pub fn workload(&self, owner: &WorkloadName) -> Option<WorkloadName> {
        let Peer::Workload(name) = self else { return None };
        namespace::qualify(name, owner.namespace()).parse().ok()
    }
}

impl FromStr for Peer {
    type Err = IdError;
    fn from_str(text: &str) -> Result<Peer, IdError> {
        match text.strip_prefix("namespace/") {
            Some(name) if is_label(name) => Ok(Peer::Namespace(name.into())),
            None if text == Peer::NODES => Ok(Peer::Nodes),
            None if text.parse::<WorkloadName>().is_ok() => Ok(Peer::Workload(text.into())),
            Some(_) | None => Err(IdError::Peer { text: text.into() }),
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Nodes => f.write_str(Peer::NODES),
            Peer::Workload(name) => f.write_str(name),
            Peer::Namespace(name) => write!(f, "namespace/{name}"),
        }
    }
}

string_conversions!(Peer);
