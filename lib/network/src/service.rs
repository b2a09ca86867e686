//! Service IPs: one virtual address for all ready tasks of a workload.
//!
//! The backend task is chosen at *connect* time: a small BPF program attached to the containers'
//! cgroup replaces the service IP with the task's address. From then on the socket holds the task's
//! own address, so there is no per-packet NAT and no state that a migration could lose.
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

use dray_linux::bpf::{self, Kind, Map};
use ipnet::Ipv4Net;
use program::{HOOKS, ProgramGenerator};

/// Capacities of the BPF maps for service IPs and for their backends.
const SERVICES_MAX: u32 = 1 << 16;
const BACKENDS_MAX: u32 = 1 << 20;
/// Capacity of the LRU map that translates the source of UDP replies back to the service IP. An
/// evicted socket loses only that translation.
const REVERSE_NAT_MAX: u32 = 1 << 16;

/// Number of client hash buckets per backend task for a service IP with session affinity.
const BUCKETS_PER_TASK: usize = 16;

/// The backends of a service IP.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The ready tasks behind the service IP. If there are none, connections are refused.
    pub tasks: Vec<Ipv4Addr>,
    /// Session affinity: whether a client always gets the same task while that task is ready.
    pub sticky: bool,
}

/// A BPF operation for service IPs failed.
#[derive(Debug, thiserror::Error)]
#[error("failed to {operation} for load balancing of service IPs")]
pub struct ServiceError {
    operation: &'static str,
    #[source]
    cause: io::Error,
}

/// The service IPs that this node's containers can connect to, backed by BPF maps.
#[derive(Debug)]
pub struct ServiceTable {
    maps: Maps,
    installed: BTreeMap<Ipv4Addr, InstalledService>,
}

/// The BPF maps with which the BPF programs translate service IPs to task addresses.
#[derive(Debug)]
struct Maps {
    /// Maps a service IP to its backend count, generation and session affinity flag.
    services: Map,
    /// Maps (service IP, generation, backend index) to a task address.
    backends: Map,
    /// Maps (socket cookie, task address, port) to the service IP that the socket originally
    /// addressed.
    reverse_nat: Map,
}

#[derive(Debug)]
struct InstalledService {
    service: Service,
    generation: u32,
    backend_count: u32,
}

impl ServiceTable {
    /// Creates an empty service table that isn't attached to any cgroup yet.
    pub fn new() -> Result<ServiceTable, ServiceError> {
        let make = || {
            Ok(Maps {
                services: Map::new(Kind::Hash, 4, 12, SERVICES_MAX)?,
                backends: Map::new(Kind::Hash, 12, 4, BACKENDS_MAX)?,
                reverse_nat: Map::new(Kind::LruHash, 16, 4, REVERSE_NAT_MAX)?,
            })
        };
        let maps = make().map_err(|cause| ServiceError { operation: "create a BPF map", cause })?;
        Ok(ServiceTable { maps, installed: BTreeMap::new() })
    }

    /// Attaches the BPF programs to a cgroup v2 and its descendants, replacing any earlier ones.
    /// `range` is the service IP range. DNS queries to 127.0.0.11 are redirected to `resolver`.
    pub fn attach(
        &self,
        cgroup: &Path,
        range: Ipv4Net,
        resolver: Ipv4Addr,
    ) -> Result<(), ServiceError> {
        let attach = || {
            let cgroup = File::open(cgroup)?;
            let generator = ProgramGenerator { range, resolver, maps: &self.maps };
            for hook in HOOKS {
                let program = generator.program(hook);
                bpf::attach_socket_address_program(cgroup.as_fd(), &program, hook.attach_type())?;
            }
            Ok(())
        };
        attach().map_err(|cause| ServiceError { operation: "load a BPF program", cause })
    }

    /// Replaces all service IPs and their backends. Existing connections are unaffected.
    pub fn replace(&mut self, wanted: &BTreeMap<Ipv4Addr, Service>) -> Result<(), ServiceError> {
        let failed = |cause| ServiceError { operation: "update a BPF map", cause };
        let gone: Vec<Ipv4Addr> = self
            .installed
            .keys()
            .filter(|address| !wanted.contains_key(address))
            .copied()
            .collect();
        gone.into_iter().try_for_each(|address| self.remove(address)).map_err(failed)?;

        for (address, service) in wanted {
            if self.installed.get(address).is_none_or(|known| known.service != *service) {
                self.put(*address, service).map_err(failed)?;
            }
        }

        Ok(())
    }

    /// Installs a service IP in the BPF maps. Writes its backends before the service entry that
    /// refers to them, so that a lookup always finds a backend.
    fn put(&mut self, address: Ipv4Addr, service: &Service) -> io::Result<()> {
        let backends = backend_table(service);
        let count = u32::try_from(backends.len()).map_err(io::Error::other)?;
        let generation =
            self.installed.get(&address).map_or(0, |known| known.generation.wrapping_add(1));
        let key = raw_address(address);
        for (index, task) in (0..count).zip(&backends) {
            self.maps.backends.set(&[key, generation, index], &[raw_address(*task)])?;
        }

        self.maps.services.set(&[key], &[count, generation, u32::from(service.sticky)])?;
        let known = InstalledService { service: service.clone(), generation, backend_count: count };
        self.installed
            .insert(address, known)
            .map_or(Ok(()), |old| self.remove_backends(address, &old))
    }

    fn remove(&mut self, address: Ipv4Addr) -> io::Result<()> {
        self.maps.services.remove(&[raw_address(address)])?;
        self.installed.remove(&address).map_or(Ok(()), |old| self.remove_backends(address, &old))
    }

    fn remove_backends(&self, address: Ipv4Addr, known: &InstalledService) -> io::Result<()> {
        let remove =
            |index| self.maps.backends.remove(&[raw_address(address), known.generation, index]);
        (0..known.backend_count).try_for_each(remove)
    }
}

/// Converts an address to the network-byte-order `u32` that the BPF programs read.
fn raw_address(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// Returns the backend table that connections are distributed over. With session affinity, each
/// entry is a hash bucket of clients, assigned to the task with the highest hash for that bucket
/// (rendezvous hashing). A bucket thus keeps its task when other tasks are removed.
pub(crate) fn backend_table(service: &Service) -> Vec<Ipv4Addr> {
    if !service.sticky {
        return service.tasks.clone();
    }
    let buckets = (service.tasks.len() * BUCKETS_PER_TASK).next_power_of_two().max(256);
    let of_bucket =
        |bucket: usize| service.tasks.iter().max_by_key(|task| mix(bucket as u64, **task)).copied();
    (0..buckets).filter_map(of_bucket).collect()
}

/// Hashes a session affinity bucket and a backend task identically on all nodes (the MurmurHash3
/// finalizer).
fn mix(bucket: u64, task: Ipv4Addr) -> u64 {
    let mut number = bucket << 32 | u64::from(u32::from(task));
    for factor in [0xff51_afd7_ed55_8ccd_u64, 0xc4ce_b9fe_1a85_ec53] {
        number = (number ^ number >> 33).wrapping_mul(factor);
    }
    number ^ number >> 33
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn affinity_survives_removal_of_another_task() {
        let task = |number| Ipv4Addr::new(10, 88, 0, number);
        let of = |tasks: &[u8]| {
            backend_table(&Service {
                tasks: tasks.iter().map(|n| task(*n)).collect(),
                sticky: true,
            })
        };
        let before = of(&[1, 2, 3, 4]);

        let after = of(&[1, 2, 4]);
        assert_eq!((before.len(), after.len()), (256, 256));
        let moved = before.iter().zip(&after).filter(|(before, after)| before != after);
        assert!(
            moved.clone().all(|(before, _)| *before == task(3)),
            "only the removed task's buckets may be reassigned"
        );
        assert!(
            (40..90).contains(&moved.count()),
            "the removed task should own about a quarter of the buckets"
        );
    }
}
