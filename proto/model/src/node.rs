//! Nodes: machines that run an agent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::cpu::CpuFeatures;
use crate::ids::{NodeName, TaskId};
use crate::migration::DirtyTracking;
use crate::node_probe::{NodeFault, NodeProbe};
use crate::placement::CountedResources;
use crate::resources::ResourceAmounts;
use crate::selector::Labels;

/// A machine that runs an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub name: NodeName,
    /// What the node's agent reported when it last started.
    pub info: NodeInfo,
    /// The node's own IP in the cluster CIDR.
    pub overlay_ip: Ipv4Addr,
    /// Whether the node is ready or has been declared lost after missing heartbeats. Written by the
    /// Raft leader.
    pub liveness: Liveness,
    /// When `liveness` last changed, in Unix milliseconds.
    pub since_ms: u64,
    /// Whether an operator has marked the node unschedulable.
    pub cordoned: bool,
    /// Whether an operator has asked to migrate all tasks off the node.
    pub draining: bool,
    /// When the drain started, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub draining_since_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_deadline: Option<DrainDeadline>,
    /// Set during the node's turn in a maintenance, after which it is expected back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outage: Option<PlannedOutage>,
    /// Whether an operator has marked the node for deletion. It is removed once its heartbeats have
    /// timed out.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deleting: bool,
    /// Whether an operator has asserted that the machine runs nothing. Ends when its agent
    /// connects.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub off: bool,
    /// The longest lease that has expired since the node was lost.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub expired_lease_ms: u64,
    /// When the node first joined, in Unix milliseconds.
    pub registered_ms: u64,
    /// Whether the node is missing heartbeats but has not been declared lost yet. A silent node
    /// gets no new tasks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub silent: bool,
    /// Whether the agent reports that the disk is nearly full. Such a node gets no new tasks or
    /// volume replicas.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_pressure: bool,
    /// The probes that fail, as the agent reports them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub faults: BTreeMap<NodeProbe, NodeFault>,
    /// Whether the agent has yet to report its probes after a reboot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unprobed: bool,
    /// The tasks that could not be migrated off the node when the current drain last ran out of
    /// migratable tasks. Written by the leader's planner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_by_drain: Option<BTreeSet<TaskId>>,
    /// The tasks that only measured load keeps on the draining node, with the reasons. Empty while
    /// any other task can leave. Written by the leader's planner.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub blocked_by_load: BTreeMap<TaskId, String>,
    /// Node label changes made by users, which override the labels that the agent reports. `info`
    /// holds the merged result.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub label_overrides: LabelChanges,
    /// Only tasks that tolerate all of these taints run on the node. Written by users.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub taints: BTreeSet<String>,
}

/// How a maintenance treats the tasks that can't leave a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedOutage {
    /// Whether they may be stopped until the node is back, even without `fallback: restart`.
    pub allow_stop: bool,
}

/// When a draining node is expected to go down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainDeadline {
    pub at_ms: u64,
    /// Whether the node has asked for the drain, because its machine shuts down.
    pub is_shutdown: bool,
    /// Whether the node's next boot uncordons it, because no user has cordoned it.
    pub ends_at_boot: bool,
}

/// New values of labels. `None` removes a label.
pub type LabelChanges = BTreeMap<String, Option<String>>;

/// What a node remembers of its own record, so that a restored cluster can adopt it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSettings {
    pub overlay_ip: Ipv4Addr,
    /// The boot that the log knows of. If the node has another one by now, it has lost its
    /// containers.
    pub boot_id: String,
    pub cordoned: bool,
    pub draining: bool,
    pub label_overrides: LabelChanges,
    pub taints: BTreeSet<String>,
}

impl Node {
    /// Creates the record of a node that has just registered.
    pub fn new(name: NodeName, info: NodeInfo, overlay_ip: Ipv4Addr, now_ms: u64) -> Node {
        Node {
            name,
            info,
            overlay_ip,
            liveness: Liveness::Ready,
            since_ms: now_ms,
            cordoned: false,
            draining: false,
            draining_since_ms: 0,
            drain_deadline: None,
            outage: None,
            deleting: false,
            off: false,
            expired_lease_ms: 0,
            registered_ms: now_ms,
            silent: false,
            disk_pressure: false,
            faults: BTreeMap::new(),
            unprobed: false,
            left_by_drain: None,
            blocked_by_load: BTreeMap::new(),
            label_overrides: LabelChanges::new(),
            taints: BTreeSet::new(),
        }
    }

    pub fn settings(&self) -> NodeSettings {
        NodeSettings {
            overlay_ip: self.overlay_ip,
            boot_id: self.info.boot_id.clone(),
            cordoned: self.cordoned,
            draining: self.draining,
            label_overrides: self.label_overrides.clone(),
            taints: self.taints.clone(),
        }
    }

    /// Applies the label changes that users made on top of the labels that the agent reports.
    pub fn relabel(&mut self) {
        for (key, value) in &self.label_overrides {
            match value {
                Some(value) => self.info.labels.insert(key.clone(), value.clone()),
                None => self.info.labels.remove(key),
            };
        }
    }

    /// Whether the node's agent sends heartbeats, so that the node has not been declared lost.
    pub fn is_ready(&self) -> bool {
        self.liveness == Liveness::Ready
    }

    /// Whether the node is neither lost nor missing heartbeats.
    pub fn is_responsive(&self) -> bool {
        self.is_ready() && !self.silent
    }

    /// Whether the node responds, and other nodes reach its tasks.
    pub fn is_reachable(&self) -> bool {
        self.is_responsive() && !self.faults.contains_key(&NodeProbe::Overlay)
    }

    /// Whether the node no longer runs any task with this lease.
    pub fn has_expired(&self, lease_ms: u64) -> bool {
        !self.is_ready() && (self.off || self.deleting || lease_ms <= self.expired_lease_ms)
    }

    /// Whether new tasks may be placed on the node.
    pub fn is_schedulable(&self) -> bool {
        self.is_ready()
            && !self.cordoned
            && !self.draining
            && !self.disk_pressure
            && !self.faults.contains_key(&NodeProbe::Disk)
    }
}

/// What an agent reports about its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeInfo {
    /// Changes with each boot of the machine.
    pub boot_id: String,
    pub labels: Labels,
    /// Total resources available to the node's tasks.
    pub capacity: ResourceAmounts,
    /// The address at which the agent serves other agents and the schedulers.
    pub peer_address: SocketAddr,
    /// The node's VXLAN tunnel endpoint.
    pub underlay_ip: Ipv4Addr,
    pub capabilities: Capabilities,
}

impl NodeInfo {
    /// Returns the addresses of the node's machine.
    pub fn addresses(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.capabilities.addresses.iter().map(Ipv4Net::addr).chain([self.underlay_ip])
    }

    /// Total resources that tasks may reserve. Disk space is unlimited if the agent has not
    /// reported a disk size.
    pub fn allocatable(&self) -> ResourceAmounts {
        let disk_bytes =
            if self.capacity.disk_bytes == 0 { u64::MAX } else { self.capacity.disk_bytes };
        ResourceAmounts { disk_bytes, ..self.capacity }
    }
}

/// The features that a node's kernel, CPU and tools support.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The kernel release, as printed by `uname -r`.
    pub kernel: String,
    /// CRIU's version. Empty if the node has no working CRIU.
    pub criu: String,
    /// The cgroup mode: `v1`, `v2` or `hybrid`.
    pub cgroup: String,
    pub agent_version: String,
    /// Number of CPUs.
    pub cpus: u32,
    /// The dirty page tracking methods that the node supports as a migration source and target.
    #[serde(deserialize_with = "crate::variants::known_set")]
    pub dirty_tracking: BTreeSet<DirtyTracking>,
    pub cpu_features: CpuFeatures,
    /// The host directories that containers may mount. The value is true if the directory has the
    /// same contents on all nodes that offer it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub host_paths: BTreeMap<String, bool>,
    /// Whether the node has a firewall that can enforce network policies.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub firewall: bool,
    /// The node's WireGuard public key, in base64. If empty, traffic to its tasks is not encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub public_key: String,
    /// The largest task-to-task packet that the underlay network can carry to this node, in bytes.
    /// Zero if not reported.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub mtu: u32,
    /// The amounts of counted resources (like Kubernetes extended resources) that the node offers,
    /// such as `gpu`.
    #[serde(default, skip_serializing_if = "CountedResources::is_empty")]
    pub counted: CountedResources,
    /// The machine's addresses, each with the prefix of its network.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<Ipv4Net>,
    /// Whether a maintenance may run a user's shell command on the machine.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allows_commands: bool,
    /// The share that was last mounted at each shared path, or an empty string. A path is in
    /// `host_paths` only while it is mounted.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shares: BTreeMap<String, String>,
    /// The values of [`COMMON_SETTINGS`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub common_settings: BTreeMap<String, u32>,
    /// The addresses whose containers' IDs the machine's users have, or may soon get. From cluster
    /// version 2 on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_user_addresses: Vec<crate::address::OffsetRange>,
}

/// The keys of `node-agent.toml` that must be the same on all nodes.
pub const COMMON_SETTINGS: [&str; 3] = ["first_id", "vxlan.vni", "vxlan.port"];

impl Capabilities {
    /// Returns how many tasks can be frozen at once without slowing each other down. Each keeps two
    /// CPUs busy.
    pub fn concurrent_freezes(&self) -> u32 {
        (self.cpus / 2).max(1)
    }

    /// Returns the share that the node's running tasks have at a path, also after an unmount.
    pub fn share_at(&self, path: &str) -> Option<&String> {
        self.shares.get(path).filter(|share| !share.is_empty())
    }

    /// Returns the shared paths at which nothing is mounted.
    pub fn unmounted_paths(&self) -> impl Iterator<Item = &String> {
        self.shares.keys().filter(|path| !self.host_paths.contains_key(*path))
    }

    /// Whether the node can serve the floating IPs of a network.
    pub fn is_on(&self, network: Ipv4Net) -> bool {
        self.firewall && self.addresses.iter().any(|address| network.contains(&address.addr()))
    }
}

/// Whether the migration target's CRIU or kernel version is older than the source's. Only major and
/// minor are compared, because they determine formats and features. An unknown version counts as
/// the oldest.
pub fn is_older(target: &str, source: &str) -> bool {
    release(target) < release(source)
}

/// Whether two agents' releases differ in major or minor version, so that tasks can't migrate
/// between them. An empty version differs from none.
pub fn is_other_release(one: &str, other: &str) -> bool {
    !one.is_empty() && !other.is_empty() && release(one) != release(other)
}

fn release(version: &str) -> (u32, u32) {
    let begin = version.find(|c: char| c.is_ascii_digit()).unwrap_or(version.len());
    let mut numbers = version[begin..].split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
    let mut next = || numbers.next().and_then(Result::ok).unwrap_or(0);
    (next(), next())
}

/// Whether the leader receives heartbeats from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Liveness {
    /// The node has sent a heartbeat within the node-loss timeout.
    Ready,
    /// The node has sent no heartbeat for longer than the node-loss timeout.
    Lost,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_major_and_minor() {
        for (text, is) in
            [("4.2.1", (4, 2)), ("CRIU 3.17", (3, 17)), ("Version: 4", (4, 0)), ("", (0, 0))]
        {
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
