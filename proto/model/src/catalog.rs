//! The service catalog that every node has: the names, ready tasks and ports of all workloads.

use crate::ids::WorkloadName;
use crate::spec::{Port, SessionAffinity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The network view of all workloads and nodes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    pub services: BTreeMap<WorkloadName, Service>,
    /// Nodes by underlay IP.
    pub nodes: BTreeMap<Ipv4Addr, CatalogNode>,
    /// Index of the last log entry that the catalog reflects.
    pub index: u64,
}

/// The network view of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogNode {
    /// The node's overlay IP, in the cluster CIDR.
    pub ip: Ipv4Addr,
    /// The node's WireGuard public key. If empty, traffic to its tasks is not encrypted.
    pub public_key: String,
    /// The largest packet that the node accepts from a task on another node, in bytes. Zero if not reported.
    pub mtu: u32,
}

/// The network view of a workload.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The service IP, which load-balances over the ready tasks.
    pub address: Option<Ipv4Addr>,
    /// The workload's tasks, by slot.
    pub tasks: BTreeMap<u32, ServiceTask>,
    /// The ports that the workload's containers listen on.
    pub ports: Vec<Port>,
    /// How a client's connections are distributed over the tasks.
    pub session_affinity: SessionAffinity,
}

/// One task behind a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTask {
    pub ip: Ipv4Addr,
    /// Whether the task gets new connections: it is not terminating, and is either ready or a fallback while
    /// no task is ready.
    pub ready: bool,
    /// Whether the task's container is gone and no replacement is running yet. Existing connections to it are
    /// dead.
    pub gone: bool,
}

impl Service {
    /// The IPs of the tasks that accept new connections.
    pub fn ready(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.tasks.values().filter(|task| task.ready).map(|task| task.ip)
    }
}

/// An update to the catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CatalogChange {
    /// Whether this is the full catalog, which replaces all previous state.
    pub is_full: bool,
    /// Services that were added or changed. A `None` value means that the service was removed.
    pub services: BTreeMap<WorkloadName, Option<Service>>,
    /// All nodes. Set only if a node was added or has changed.
    pub nodes: Option<BTreeMap<Ipv4Addr, CatalogNode>>,
}

impl Catalog {
    /// Applies a catalog update that reflects the log up to `index`.
    pub fn apply(&mut self, change: CatalogChange, index: u64) {
        self.index = index;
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
