//! Service addresses: one address for all tasks of a workload that are ready.
//!
//! The task is chosen when a program *connects*: a small BPF program of the containers' cgroup replaces the service's address by the
//! task's. From then on the socket holds the task's own address. So nothing is translated packet by packet, and there is nothing that
//! a move could lose.
//!
//! ```text
//!   connect(10.89.0.5:80) --program--> connect(10.88.0.17:80)
//!   sendto(10.89.0.5:53)  --program--> sendto(10.88.0.17:53), and back: recvfrom() says 10.89.0.5:53
//! ```
//!
//! The programs stay when the agent ends, with what they know. The next agent replaces them.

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

/// Most service addresses and most tasks behind them.
const SERVICES_MAX: u32 = 1 << 16;
const TASKS_MAX: u32 = 1 << 20;
/// How many sockets may wait for answers of a service that they sent datagrams to. What is forgotten of the others is only by which
/// address they asked.
const ASKED_MAX: u32 = 1 << 16;

/// How many groups the clients of a sticky service form, for each of its tasks.
const GROUPS_PER_TASK: usize = 16;

/// Whom a service address stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Service {
    /// The tasks that are ready. Without one, connections are refused.
    pub tasks: Vec<Ipv4Addr>,
    /// Whether a client gets the same task each time, as long as that one is ready.
    pub sticky: bool,
}

/// Service addresses can't be used.
#[derive(Debug, thiserror::Error)]
#[error("{operation} for service addresses")]
pub struct ServiceError {
    operation: &'static str,
    #[source]
    cause: io::Error,
}

/// The service addresses that this node's containers can connect to.
#[derive(Debug)]
pub struct Services {
    maps: Maps,
    known: BTreeMap<Ipv4Addr, Known>,
}

/// What the programs look things up in.
#[derive(Debug)]
struct Maps {
    /// By service address: how many places there are, their generation, and whether it is sticky.
    services: Map,
    /// By service address, generation and place: a task.
    places: Map,
    /// By socket, and task and port that it sent to: the service that it asked.
    asked: Map,
}

#[derive(Debug)]
struct Known {
    service: Service,
    generation: u32,
    places: u32,
}

impl Services {
    /// Makes a table that nobody uses yet.
    pub fn new() -> Result<Services, ServiceError> {
        let make = || {
            Ok(Maps {
                services: Map::new(Kind::Hash, 4, 12, SERVICES_MAX)?,
                places: Map::new(Kind::Hash, 12, 4, TASKS_MAX)?,
                asked: Map::new(Kind::Recent, 16, 4, ASKED_MAX)?,
            })
        };
        let maps = make().map_err(|cause| ServiceError { operation: "make a BPF map", cause })?;
        Ok(Services { maps, known: BTreeMap::new() })
    }

    /// Has the sockets of a cgroup (version 2), and of all below it, use this table instead of any earlier one. `range` is that of all
    /// service addresses. DNS queries to 127.0.0.11 go to `resolver`.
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

    /// Says whom each service address stands for from now on. Connections that exist stay as they are.
    pub fn replace(&mut self, wanted: &BTreeMap<Ipv4Addr, Service>) -> Result<(), ServiceError> {
        let failed = |cause| ServiceError { operation: "write a BPF map", cause };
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

    /// First the new places, then the entry that leads to them, so that there is always somebody to connect to.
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

/// An address as it is in memory, and as the programs read it.
fn number(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}

/// The tasks that the programs choose from, by place. For a sticky service each place is a group of clients. A group keeps its task
/// when others come and go: it belongs to the task that has the highest number of all for it (rendezvous hashing).
pub(crate) fn places(service: &Service) -> Vec<Ipv4Addr> {
    if !service.sticky {
        return service.tasks.clone();
    }
    let groups = (service.tasks.len() * GROUPS_PER_TASK).next_power_of_two().max(256);
    let of_group = |group: usize| service.tasks.iter().max_by_key(|task| mix(group as u64, **task)).copied();
    (0..groups).filter_map(of_group).collect()
}

/// A number that is the same on all nodes and looks like chance (the finalizer of MurmurHash3).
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
        assert!(moved.clone().all(|(before, _)| *before == task(3)), "only its own clients go to others");
        assert!((40..90).contains(&moved.count()), "it had about a quarter of them");
    }
}
