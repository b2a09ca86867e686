//! What an agent checks on its machine. Each probe becomes a condition of the node.

use std::collections::BTreeMap;
use std::fmt;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

/// The reason of a condition whose probe fails.
pub const PROBE_FAILED: &str = "ProbeFailed";

/// The probes that fail on a node, each with a message that names the cause and the remedy.
pub type ProbeFailures = BTreeMap<NodeProbe, String>;

/// Something that a node's tasks depend on.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum NodeProbe {
    /// The data directory takes durable writes.
    Disk,
    /// Full-sized packets reach other nodes through the overlay.
    Overlay,
    /// The tasks' queries reach the node's resolver.
    Dns,
    /// The machine forwards the tasks' packets.
    Forwarding,
    /// The agent receives the addresses of the cluster's services and tasks.
    Catalog,
    /// The machine's link to a network is up. Matters only for that network's floating IPs.
    Link(Ipv4Net),
    /// The server of a shared path responds.
    SharedPath(String),
    /// No published port hides a process that listens on the machine. No task depends on this.
    Ports,
}

/// A probe that fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeFault {
    pub message: String,
    pub since_ms: u64,
}

impl NodeProbe {
    /// The types of all conditions that probes decide.
    pub const CONDITIONS: [&str; 8] =
        ["Disk", "Overlay", "DNS", "Forwarding", "Catalog", "Link", "SharedPath", "Ports"];

    /// The type of the condition that is false while this probe fails.
    pub fn condition(&self) -> &'static str {
        match self {
            NodeProbe::Disk => "Disk",
            NodeProbe::Overlay => "Overlay",
            NodeProbe::Dns => "DNS",
            NodeProbe::Forwarding => "Forwarding",
            NodeProbe::Catalog => "Catalog",
            NodeProbe::Link(_) => "Link",
            NodeProbe::SharedPath(_) => "SharedPath",
            NodeProbe::Ports => "Ports",
        }
    }
}

impl fmt::Display for NodeProbe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.condition())?;
        match self {
            NodeProbe::Link(network) => write!(f, " {network}"),
            NodeProbe::SharedPath(path) => write!(f, " {path}"),
            NodeProbe::Disk
            | NodeProbe::Overlay
            | NodeProbe::Dns
            | NodeProbe::Forwarding
            | NodeProbe::Catalog
            | NodeProbe::Ports => Ok(()),
        }
    }
}

impl From<NodeProbe> for String {
    fn from(probe: NodeProbe) -> String {
        probe.to_string()
    }
}

impl TryFrom<String> for NodeProbe {
    type Error = String;

    fn try_from(text: String) -> Result<NodeProbe, String> {
        let plain = [
            NodeProbe::Disk,
            NodeProbe::Overlay,
            NodeProbe::Dns,
            NodeProbe::Forwarding,
            NodeProbe::Catalog,
            NodeProbe::Ports,
        ];

        let probe = match text.split_once(' ') {
            Some(("Link", network)) => network.parse().ok().map(NodeProbe::Link),
            Some(("SharedPath", path)) => Some(NodeProbe::SharedPath(path.into())),
            Some(_) | None => plain.into_iter().find(|probe| probe.condition() == text),
        };
        probe.ok_or_else(|| format!("unknown probe {text:?}"))
    }
}
