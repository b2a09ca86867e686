//! The service catalog that every node has: the names, ready tasks and ports of all workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::ids::WorkloadName;
use crate::peer::Peer;
use crate::spec::{Port, SessionAffinity};

/// The DNS domain below which every name is the cluster's, as in `db.shop.dray.internal`. ICANN has
/// reserved `internal` for private use.
pub const CLUSTER_DOMAIN: &str = "dray.internal";

/// The service catalog: the addresses, ports and readiness of all workloads' tasks, and the
/// addresses of all nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    pub services: BTreeMap<WorkloadName, Service>,
    /// Nodes by underlay IP.
    pub nodes: BTreeMap<Ipv4Addr, CatalogNode>,
    /// Index of the last Raft log entry that the service catalog reflects.
    pub index: u64,
    /// The cluster version, or zero while that is the first.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub cluster_version: u32,
}

/// What other nodes need to send traffic to a node: its overlay IP, WireGuard key and MTU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogNode {
    /// The node's overlay IP, in the cluster CIDR.
    pub ip: Ipv4Addr,
    /// The node's WireGuard public key. If empty, traffic to its tasks is not encrypted.
    pub public_key: String,
    /// The largest packet that the node accepts from a task on another node, in bytes. Zero if not
    /// reported.
    pub mtu: u32,
}

/// What nodes need to route traffic to a workload: its service IP, ports and tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service IP, which load-balances over the ready tasks.
    pub address: Option<Ipv4Addr>,
    /// The workload's tasks, by slot (like a StatefulSet ordinal).
    pub tasks: BTreeMap<u32, ServiceTask>,
    /// The ports that the workload's containers listen on.
    pub ports: Vec<Port>,
    /// How a client's connections are distributed over the tasks.
    pub session_affinity: SessionAffinity,
    /// Set if the workload's namespace is named like a public top-level domain, which must stay
    /// visible to others. Holds the workload's `allowFrom`: those tasks see the namespace's names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_clients: Option<BTreeSet<Peer>>,
    /// Set if the workload is deleted. Until this time, in Unix milliseconds, its names aren't
    /// looked up outside the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reserved_until_ms: Option<u64>,
}

/// One task behind a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTask {
    pub ip: Ipv4Addr,
    /// Whether the task gets new connections: it is not terminating, and is either ready or a
    /// fallback while no task is ready.
    pub ready: bool,
    /// Whether the task's container is gone and no replacement is running yet. Existing connections
    /// to it are dead.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub gone: bool,
    /// The Raft log index at which the task was told to stop, or zero.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub stop_index: u64,
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub floating_ip: Option<Ipv4Addr>,
}

impl Service {
    /// The IPs of the tasks that accept new connections.
    pub fn ready(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.tasks.values().filter(|task| task.ready).map(|task| task.ip)
    }

    /// What the service adds to [`PART_ITEMS`] besides itself.
    fn items(&self) -> usize {
        let clients = self.dns_clients.as_ref().map_or(0, |clients| 1 + clients.len());
        self.tasks.len() + self.ports.len() + clients
    }
}

/// An update to a node's copy of the service catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogChange {
    /// Whether this is the full service catalog, which replaces all previous state, instead of a
    /// diff.
    pub is_full: bool,
    /// Whether more services follow in the next message. The change takes effect with its last
    /// part.
    pub has_more: bool,
    /// Services that were added or changed. A `None` value means that the service was removed.
    pub services: BTreeMap<WorkloadName, Option<Service>>,
    /// The addresses of all nodes, by underlay IP. Set only if a node was added or has changed.
    pub nodes: Option<BTreeMap<Ipv4Addr, CatalogNode>>,
    /// The cluster version, or zero while that is the first.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub cluster_version: u32,
}

/// A part of a change ends after this many services, tasks, ports and DNS clients. Each takes at
/// most 250 bytes, so a part fits into gRPC's default 4 MiB, also with the largest service at its
/// end.
const PART_ITEMS: usize = 4096;

impl CatalogChange {
    /// Takes as much of the change as fits into one message, and leaves the rest.
    #[must_use]
    pub fn take_part(&mut self) -> CatalogChange {
        let mut services = BTreeMap::new();
        let mut items = 0;
        while items < PART_ITEMS
            && let Some((name, service)) = self.services.pop_first()
        {
            items += 1 + service.as_ref().map_or(0, Service::items);
            services.insert(name, service);
        }

        CatalogChange {
            is_full: self.is_full,
            has_more: !self.services.is_empty(),
            services,
            nodes: self.nodes.take(),
            cluster_version: self.cluster_version,
        }
    }

    /// Adds the next part of the same change.
    pub fn append(&mut self, part: CatalogChange) {
        self.services.extend(part.services);
        self.has_more = part.has_more;
    }
}

impl Catalog {
    /// Returns the floating IP of each task that has a container, with the task's own IP and its
    /// declared ports.
    pub fn floating_ips(&self) -> impl Iterator<Item = (Ipv4Addr, Ipv4Addr, &[Port])> {
        self.services.values().flat_map(|service| {
            let present = service.tasks.values().filter(|task| !task.gone);
            present.filter_map(|task| Some((task.floating_ip?, task.ip, service.ports.as_slice())))
        })
    }

    /// Applies an update to the service catalog that reflects the Raft log up to `index`.
    pub fn apply(&mut self, change: CatalogChange, index: u64) {
        self.index = index;
        self.cluster_version = change.cluster_version;
        if change.is_full {
            self.services.clear();
        }

        for (name, service) in change.services {
            match service {
                Some(service) => self.services.insert(name, service),
                None => self.services.remove(&name),
            };
        }

        if let Some(nodes) = change.nodes {
            self.nodes = nodes;
        }
    }
}
