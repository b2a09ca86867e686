//! Service IPs: one virtual address for all ready tasks of a workload.
//!
//! The backend task is chosen at *connect* time: a small BPF program attached to the containers' cgroup
//! replaces the service IP with the task's address. From then on the socket holds the task's own address, so
//! there is no per-packet NAT and no state that a migration could lose.
//!
//! ```text
//!   connect(10.89.0.5:80) --BPF--> connect(10.88.0.17:80)
//!   sendto(10.89.0.5:53)  --BPF--> sendto(10.88.0.17:53), and recvfrom() reports 10.89.0.5:53
//! ```
//!
//! The BPF programs and their maps outlive the agent. The next agent replaces them.

mod program;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use ipnet::Ipv4Net;

use dray_linux::bpf::{self, Kind, Map};
use program::{Chooser, HOOKS};

/// Capacities of the BPF maps for service IPs and for their backends.
const SERVICES_MAX: u32 = 1 << 16;
const TASKS_MAX: u32 = 1 << 20;
/// Capacity of the LRU map that translates the source of UDP replies back to the service IP. An evicted
/// socket loses only that translation.
const ASKED_MAX: u32 = 1 << 16;

/// Number of client hash buckets per task for a service with session affinity.
const GROUPS_PER_TASK: usize = 16;

/// The backends of a service IP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The ready tasks. If there are none, connections are refused.
    pub tasks: Vec<Ipv4Addr>,
    /// Session affinity: whether a client always gets the same task while that task is ready.
    pub sticky: bool,
}

/// A BPF operation for service IPs failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} for service IPs")]
pub struct ServiceError {
    operation: &'static str,
    #[source]
    cause: io::Error,
}

/// The service IPs that this node's containers can connect to, backed by BPF maps.
#[derive(Debug)]
pub struct Services {
    maps: Maps,
    known: BTreeMap<Ipv4Addr, Known>,
}

/// The maps that the BPF programs use.
#[derive(Debug)]
struct Maps {
    /// Maps a service IP to its backend count, generation and session affinity flag.
    services: Map,
    /// Maps (service IP, generation, backend index) to a task address.
    places: Map,
    /// Maps (socket cookie, task address, port) to the service IP that the socket originally addressed.
    asked: Map,
}

#[derive(Debug)]
struct Known {
    service: Service,
    generation: u32,
    places: u32,
}

impl Services {
    /// Creates an empty service table that isn't attached to any cgroup yet.
    pub fn new() -> Result<Services, ServiceError> {
        let make = || {
            Ok(Maps {
                services: Map::new(Kind::Hash, 4, 12, SERVICES_MAX)?,
                places: Map::new(Kind::Hash, 12, 4, TASKS_MAX)?,
                asked: Map::new(Kind::Recent, 16, 4, ASKED_MAX)?,
            })
        };
        let maps = make().map_err(|cause| ServiceError { operation: "create a BPF map", cause })?;
        Ok(Services { maps, known: BTreeMap::new() })
    }

    /// Attaches the BPF programs to a cgroup v2 and its descendants, replacing any earlier ones. `range` is
    /// the service IP range. DNS queries to 127.0.0.11 are redirected to `resolver`.
    pub fn attach(&self, cgroup: &Path, range: Ipv4Net, resolver: Ipv4Addr) -> Result<(), ServiceError> {
        let attach = || {
            let cgroup = File::open(cgroup)?;
            let chooser =
                Chooser::new(range, resolver, [&self.maps.services, &self.maps.places, &self.maps.asked]);
            for hook in HOOKS {
                bpf::attach_socket_address_program(cgroup.as_fd(), &chooser.program(hook), hook.number())?;
            }
            Ok(())
        };
        attach().map_err(|cause| ServiceError { operation: "load a BPF program", cause })
    }

    /// Replaces all service IPs and their backends. Existing connections are unaffected.
    pub fn replace(&mut self, wanted: &BTreeMap<Ipv4Addr, Service>) -> Result<(), ServiceError> {
        let failed = |cause| ServiceError { operation: "update a BPF map", cause };
        let gone: Vec<Ipv4Addr> =
            self.known.keys().filter(|address| !wanted.contains_key(address)).copied().collect();
        gone.into_iter().try_for_each(|address| self.forget(address)).map_err(failed)?;
        for (address, service) in wanted {
            if self.known.get(address).is_none_or(|known| known.service != *service) {
                self.put(*address, service).map_err(failed)?;
            }
        }
        Ok(())
    }

    /// Writes the new backends before the service entry that refers to them, so that a lookup always finds a
    /// backend.
    fn put(&mut self, address: Ipv4Addr, service: &Service) -> io::Result<()> {
        let places = places(service);
        let count = u32::try_from(places.len()).map_err(io::Error::other)?;
        let generation = self.known.get(&address).map_or(0, |known| known.generation.wrapping_add(1));
        let key = number(address);
        for (place, task) in (0..count).zip(&places) {
            self.maps.places.set(&[key, generation, place], &[number(*task)])?;
        }
        self.maps.services.set(&[key], &[count, generation, u32::from(service.sticky)])?;
        let known = Known { service: service.clone(), generation, places: count };
        match self.known.insert(address, known) {
            Some(old) => self.forget_places(address, &old),
            None => Ok(()),
        }
    }

    fn forget(&mut self, address: Ipv4Addr) -> io::Result<()> {
        self.maps.services.remove(&[number(address)])?;
        match self.known.remove(&address) {
            Some(old) => self.forget_places(address, &old),
            None => Ok(()),
        }
    }

    fn forget_places(&self, address: Ipv4Addr, known: &Known) -> io::Result<()> {
        let mut places = 0..known.places;
        places.try_for_each(|place| self.maps.places.remove(&[number(address), known.generation, place]))
    }
}

/// Converts an address to the network-byte-order `u32` that the BPF programs read.
fn number(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Returns the backend table that connections are distributed over. With session affinity, each entry is a
/// hash bucket of clients, assigned to the task with the highest hash for that bucket (rendezvous hashing). A
/// bucket thus keeps its task when other tasks are removed.
pub(crate) fn places(service: &Service) -> Vec<Ipv4Addr> {
    if !service.sticky {
        return service.tasks.clone();
    }
    let groups = (service.tasks.len() * GROUPS_PER_TASK).next_power_of_two().max(256);
    let of_group = |group: usize| service.tasks.iter().max_by_key(|task| mix(group as u64, **task)).copied();
    (0..groups).filter_map(of_group).collect()
}

/// Hashes a bucket and a task identically on all nodes (the MurmurHash3 finalizer).
fn mix(group: u64, task: Ipv4Addr) -> u64 {
    let mut number = group << 32 | u64::from(u32::from(task));
    for factor in [0xff51_afd7_ed55_8ccd_u64, 0xc4ce_b9fe_1a85_ec53] {
        number = (number ^ number >> 33).wrapping_mul(factor);
    }
    number ^ number >> 33
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_of_clients_keeps_its_task_when_another_one_goes() {
        let task = |number| Ipv4Addr::new(10, 88, 0, number);
        let of =
            |tasks: &[u8]| places(&Service { tasks: tasks.iter().map(|n| task(*n)).collect(), sticky: true });
        let (before, after) = (of(&[1, 2, 3, 4]), of(&[1, 2, 4]));
        assert_eq!((before.len(), after.len()), (256, 256));
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after);
        assert!(moved.clone().all(|(before, _)| *before == task(3)), "only the removed task's buckets may be reassigned");
        assert!((40..90).contains(&moved.count()), "the removed task should own about a quarter of the buckets");
    }
}
