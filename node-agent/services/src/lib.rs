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
//!
//! This crate isn't part of `dray-network` because `clusterctl`, which uses that, loads no BPF.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;

use dray_bpf::services::{BackendKey, ServiceEntry, ServicePrograms};
use dray_network::Service;
use dray_network::service::backend_table;
use ipnet::Ipv4Net;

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
    programs: ServicePrograms,
    installed: BTreeMap<Ipv4Addr, InstalledService>,
}

#[derive(Debug)]
struct InstalledService {
    service: Service,
    entry: ServiceEntry,
}

impl ServiceTable {
    /// Creates an empty service table that isn't attached to any cgroup yet. `range` is the service
    /// IP range. DNS queries to 127.0.0.11 are redirected to `resolver`.
    ///
    /// # Errors
    /// Fails if the kernel rejects the BPF programs.
    pub fn new(range: Ipv4Net, resolver: Ipv4Addr) -> Result<Self, ServiceError> {
        let programs = ServicePrograms::load(range.network(), range.netmask(), resolver)
            .map_err(|cause| ServiceError { operation: "load the BPF programs", cause })?;

        Ok(Self { programs, installed: BTreeMap::new() })
    }

    /// Attaches the BPF programs to a cgroup v2 and its descendants, replacing any earlier ones.
    ///
    /// # Errors
    /// Fails if `cgroup` isn't a cgroup v2, or an ancestor forbids programs below it.
    pub fn attach(&self, cgroup: &Path) -> Result<(), ServiceError> {
        let failed = |cause| ServiceError { operation: "attach the BPF programs", cause };

        let dir = File::open(cgroup).map_err(failed)?;
        self.programs.attach(dir.as_fd()).map_err(failed)?;

        let services = self.installed.len();
        tracing::info!(cgroup = %cgroup.display(), services, "service IPs are enabled");
        Ok(())
    }

    /// Replaces all service IPs and their backends. Existing connections are unaffected.
    ///
    /// # Errors
    /// Fails if a BPF map is full. Some of the changes have then been made.
    pub fn replace(&mut self, wanted: &BTreeMap<Ipv4Addr, Service>) -> Result<(), ServiceError> {
        let failed = |cause| ServiceError { operation: "update a BPF map", cause };

        let mut gone: Vec<Ipv4Addr> = self.installed.keys().copied().collect();
        gone.retain(|address| !wanted.contains_key(address));
        for address in gone {
            self.remove(address).map_err(failed)?;
        }

        for (address, service) in wanted {
            if self.installed.get(address).is_none_or(|known| known.service != *service) {
                self.install(*address, service).map_err(failed)?;
            }
        }

        Ok(())
    }

    /// Installs a service IP in the BPF maps. Writes its backends before the service entry that
    /// refers to them, so that a lookup always finds a backend.
    fn install(&mut self, service_ip: Ipv4Addr, service: &Service) -> io::Result<()> {
        let backends = backend_table(service);
        let backend_count = u32::try_from(backends.len()).map_err(io::Error::other)?;
        // The new backends get keys of their own, so the old ones stay valid until the entry
        // changes.
        let generation = match self.installed.get(&service_ip) {
            Some(known) => known.entry.generation.wrapping_add(1),
            None => 0,
        };

        for (index, task) in (0..).zip(backends) {
            self.programs.set_backend(BackendKey { service_ip, generation, index }, task)?;
        }

        let entry = ServiceEntry { backend_count, generation, is_sticky: service.sticky };
        self.programs.set_service(service_ip, entry)?;
        tracing::debug!(%service_ip, tasks = service.tasks.len(), "service IP updated");

        let installed = InstalledService { service: service.clone(), entry };
        if let Some(old) = self.installed.insert(service_ip, installed) {
            self.remove_backends(service_ip, old.entry)?;
        }
        Ok(())
    }

    fn remove(&mut self, service_ip: Ipv4Addr) -> io::Result<()> {
        self.programs.remove_service(service_ip)?;
        tracing::debug!(%service_ip, "service IP removed");

        if let Some(old) = self.installed.remove(&service_ip) {
            self.remove_backends(service_ip, old.entry)?;
        }
        Ok(())
    }

    fn remove_backends(&self, service_ip: Ipv4Addr, entry: ServiceEntry) -> io::Result<()> {
        let ServiceEntry { backend_count, generation, .. } = entry;
        for index in 0..backend_count {
            self.programs.remove_backend(BackendKey { service_ip, generation, index })?;
        }
        Ok(())
    }
}
