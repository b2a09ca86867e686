//! The programs that translate service IPs to the addresses of tasks, and their maps.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use libbpf_rs::{ErrorKind, MapCore, MapFlags, MapHandle, ProgramAttachType};

use crate::object::{Object, encode};
use crate::sys;

const ELF: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/services.bpf.o"));

const HOOKS: [(&str, ProgramAttachType); 5] = [
    ("connect4", ProgramAttachType::CgroupInet4Connect),
    ("connect6", ProgramAttachType::CgroupInet6Connect),
    ("sendmsg4", ProgramAttachType::CgroupUdp4Sendmsg),
    ("recvmsg4", ProgramAttachType::CgroupUdp4Recvmsg),
    ("recvmsg6", ProgramAttachType::CgroupUdp6Recvmsg),
];

/// The loaded programs of services.bpf.c.
#[derive(Debug)]
pub struct ServicePrograms {
    programs: Vec<(OwnedFd, ProgramAttachType)>,
    services: MapHandle,
    backends: MapHandle,
}

/// What the programs know of a service IP.
#[derive(Clone, Copy, Debug)]
pub struct ServiceEntry {
    pub backend_count: u32,
    /// Selects one of the service IP's lists of backends, so that a list is replaced atomically.
    pub generation: u32,
    /// Whether a client always gets the backend with the same index.
    pub is_sticky: bool,
}

/// A place in one of a service IP's lists of backends.
#[derive(Clone, Copy, Debug)]
pub struct BackendKey {
    pub service_ip: Ipv4Addr,
    pub generation: u32,
    pub index: u32,
}

impl ServicePrograms {
    /// Loads the programs with empty maps. `network` and `netmask` are the range of service IPs.
    /// DNS queries to 127.0.0.11 are redirected to `resolver`.
    ///
    /// # Errors
    /// Fails if the kernel rejects a program, or has no memory for a map.
    pub fn load(network: Ipv4Addr, netmask: Ipv4Addr, resolver: Ipv4Addr) -> io::Result<Self> {
        let object = Object::load("services", ELF, &[network, netmask, resolver].map(raw))?;

        let mut programs = Vec::new();
        for (name, hook) in HOOKS {
            programs.push((object.program(name)?, hook));
        }

        Ok(Self { programs, services: object.map("services")?, backends: object.map("backends")? })
    }

    /// Attaches the programs for the lifetime of a cgroup v2, in place of earlier ones.
    ///
    /// # Errors
    /// Fails if the kernel rejects the cgroup.
    pub fn attach(&self, cgroup: BorrowedFd<'_>) -> io::Result<()> {
        for (program, hook) in &self.programs {
            sys::attach_to_cgroup(program.as_fd(), cgroup, hook.clone(), 0)?;
        }
        Ok(())
    }

    /// Adds or replaces a service IP.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn set_service(&self, service_ip: Ipv4Addr, entry: ServiceEntry) -> io::Result<()> {
        let value = encode(&[entry.backend_count, entry.generation, entry.is_sticky.into()]);
        self.services.update(&service_ip.octets(), &value, MapFlags::ANY).map_err(io::Error::other)
    }

    /// Removes a service IP, if it exists.
    ///
    /// # Errors
    /// Fails if the kernel refuses the change.
    pub fn remove_service(&self, service_ip: Ipv4Addr) -> io::Result<()> {
        remove(&self.services, &service_ip.octets())
    }

    /// Adds or replaces a backend.
    ///
    /// # Errors
    /// Fails if the map is full.
    pub fn set_backend(&self, key: BackendKey, task: Ipv4Addr) -> io::Result<()> {
        self.backends.update(&key.encode(), &task.octets(), MapFlags::ANY).map_err(io::Error::other)
    }

    /// Removes a backend, if it exists.
    ///
    /// # Errors
    /// Fails if the kernel refuses the change.
    pub fn remove_backend(&self, key: BackendKey) -> io::Result<()> {
        remove(&self.backends, &key.encode())
    }
}

impl BackendKey {
    fn encode(self) -> Vec<u8> {
        encode(&[raw(self.service_ip), self.generation, self.index])
    }
}

fn remove(map: &MapHandle, key: &[u8]) -> io::Result<()> {
    match map.delete(key) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(io::Error::other(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Returns an address in network byte order.
fn raw(address: Ipv4Addr) -> u32 {
    u32::from_ne_bytes(address.octets())
}
