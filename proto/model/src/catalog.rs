//! What every node knows of all workloads: what they are called, who of their tasks is ready, and which ports lead to them.

use crate::ids::WorkloadName;
use crate::spec::{Port, SessionAffinity};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// All workloads and nodes, as far as they concern the network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Catalog {
    /// By name.
    pub services: BTreeMap<WorkloadName, Service>,
    /// By underlay address.
    pub nodes: BTreeMap<Ipv4Addr, Node>,
    /// The last log entry that it takes into account.
    pub index: u64,
}

/// A node, as others see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its address in the cluster's range.
    pub ip: Ipv4Addr,
    /// The key by which to encrypt what is sent to its tasks. Empty: none.
    pub public_key: String,
    /// The largest packet that it takes from another node's task, in bytes. Zero: it doesn't say.
    pub mtu: u32,
}

/// A workload, as others see it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// Stands for all tasks that are ready.
    pub address: Option<Ipv4Addr>,
    /// By slot.
    pub tasks: BTreeMap<u32, Member>,
    /// What its containers listen on.
    pub ports: Vec<Port>,
    /// How a client's connections are shared out.
    pub session_affinity: SessionAffinity,
}

/// A task of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its address.
    pub ip: Ipv4Addr,
    /// Whether it gets new connections: it is ready, or stands in for lack of a ready task, and isn't about to end.
    pub ready: bool,
    /// Whether its container is gone, and no other one runs yet. Who was connected to it waits for nobody.
    pub gone: bool,
}

impl Service {
    /// The addresses of the tasks that can serve.
    pub fn ready(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.tasks.values().filter(|task| task.ready).map(|task| task.ip)
    }
}

/// What is new in a catalog.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CatalogChange {
    /// Whether this is everything there is: what was known before is forgotten.
    pub is_whole: bool,
    /// Services that are new or have changed. `None`: removed.
    pub services: BTreeMap<WorkloadName, Option<Service>>,
    /// All nodes, if one of them is new or has changed.
    pub nodes: Option<BTreeMap<Ipv4Addr, Node>>,
}

impl Catalog {
    /// Takes in what is new, as of an index of the log.
    pub fn apply(&mut self, change: CatalogChange, index: u64) {
        self.index = index;
        if change.is_whole {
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
