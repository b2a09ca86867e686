//! Nodes: machines that run an agent.

use crate::cpu::CpuFeatures;
use crate::ids::{NodeName, TaskId};
use crate::migration::Engine;
use crate::placement::Counted;
use crate::resources::Amounts;
use crate::selector::Labels;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

/// A machine that runs an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its name.
    pub name: NodeName,
    /// What its agent said of it at the last start.
    pub about: About,
    /// The node's own address in the cluster's range.
    pub overlay_ip: Ipv4Addr,
    /// Written by the leader.
    pub liveness: Liveness,
    /// Since when it is live or lost, in Unix milliseconds.
    pub since_ms: u64,
    /// Whether an operator keeps new tasks away.
    pub cordoned: bool,
    /// Whether an operator wants its tasks moved away.
    pub draining: bool,
    /// Since when, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub draining_since_ms: u64,
    /// Whether an operator says that its machine is off for good: it is forgotten once it is lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// When it first joined, in Unix milliseconds.
    pub registered_ms: u64,
    /// Whether the leader misses its heartbeats, while it isn't lost yet. It gets no new tasks meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
    /// Whether its agent reports that the disk is nearly full. The node gets no new tasks or replicas meanwhile.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_pressure: bool,
    /// The tasks that couldn't leave when the present drain last had nothing to move. Written by the planner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_by_drain: Option<BTreeSet<TaskId>>,
    /// What users have done to its labels. `about` has the result, whatever the agent says.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub relabelled: LabelChanges,
    /// Only tasks that tolerate all of these run here. Written by users.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taints: BTreeSet<String>,
}

/// New values of labels. `None` removes a label.
pub type LabelChanges = BTreeMap<String, Option<String>>;

impl Node {
    /// Whether a task may be placed on it at all.
    pub fn is_open(&self) -> bool {
        self.liveness == Liveness::Ready && !self.cordoned && !self.draining && !self.disk_pressure
    }
}

/// What an agent says of its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// Changes with each boot of the machine.
    pub boot_id: String,
    /// For selecting.
    pub labels: Labels,
    /// What its tasks may take together.
    pub capacity: Amounts,
    /// Where its agent serves other agents and the schedulers.
    pub peer_address: SocketAddr,
    /// Where tunnelled frames go.
    pub underlay_ip: Ipv4Addr,
    /// What its kernel and tools can do.
    pub capabilities: Capabilities,
}

impl About {
    /// What its tasks may take together. There is no limit for volumes if the agent hasn't said how large its disk is.
    pub fn room(&self) -> Amounts {
        let disk_bytes = if self.capacity.disk_bytes == 0 { u64::MAX } else { self.capacity.disk_bytes };
        Amounts { disk_bytes, ..self.capacity }
    }
}

/// What a node's kernel and tools can do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// `uname -r`.
    pub kernel: String,
    /// CRIU's version; empty where there is none that works.
    pub criu: String,
    /// `v1`, `v2` or `hybrid`.
    pub cgroup: String,
    /// The agent's version.
    pub agent_version: String,
    /// Processors.
    pub cpus: u32,
    /// How it can find changed pages as a source, and take them as a target.
    pub engines: BTreeSet<Engine>,
    /// What its processors can do.
    pub cpu_features: CpuFeatures,
    /// Which of its directories containers may use, and whether all nodes that have such a one have the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_paths: BTreeMap<String, bool>,
    /// Whether it can keep tasks from reaching each other.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub packet_filter: bool,
    /// Others encrypt by it what they send to the node's tasks (WireGuard, base64). Empty: they don't encrypt.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub public_key: String,
    /// The largest packet between tasks that the network between the nodes lets it take, in bytes. Zero: it doesn't say.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub mtu: u32,
    /// The counted resources that it offers, such as `gpu`.
    #[serde(default, skip_serializing_if = "Counted::is_empty")]
    pub counted: Counted,
}

/// Whether a release of something, CRIU or a kernel, may not know what another one has or writes. The first two numbers of
/// a version are what formats and features go by; an unknown version is the lowest.
pub fn is_older(target: &str, source: &str) -> bool {
    release(target) < release(source)
}

fn release(version: &str) -> (u32, u32) {
    let begin = version.find(|c: char| c.is_ascii_digit()).unwrap_or(version.len());
    let mut numbers = version[begin..].split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let mut next = || numbers.next().and_then(Result::ok).unwrap_or(0);
    (next(), next())
}

/// Whether the leader hears from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// Yes.
    Ready,
    /// Not for longer than the node-loss timeout.
    Lost,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_matters_of_a_criu_version() {
        for (text, is) in [("4.2.1", (4, 2)), ("CRIU 3.17", (3, 17)), ("Version: 4", (4, 0)), ("", (0, 0))] {
            assert_eq!(release(text), is, "{text}");
        }
        for (target, source, older) in [
            ("4.1.1", "4.2", true),
            ("4.2", "4.2.1", false),
            ("4.10", "4.2.1", false),
            ("3.19", "4.0", true),
            ("", "4.2", true),
            ("4.2", "", false),
            ("6.1.0-50-amd64", "6.18.44", true),
            ("6.18.44", "6.18.3-rc1", false),
        ] {
            assert_eq!(is_older(target, source), older, "{target} after {source}");
        }
    }
}
