//! IP address allocation from the cluster's CIDR range.

use dray_model::address::ClusterCidr;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// Host index of the gateway. Every node's bridge has this address, so a container's default route stays
/// valid after a migration.
const GATEWAY: u32 = 1;

/// IP address allocator. Allocates round-robin, so that a freed address isn't reused soon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addresses {
    cidr: ClusterCidr,
    /// Host index at which the search for a free address starts.
    next: u32,
    taken: BTreeSet<u32>,
    /// Addresses of deleted nodes or workloads, by name. If the name is recreated, it gets its old address
    /// back, unless the range was exhausted in the meantime.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    left: BTreeMap<String, Ipv4Addr>,
}

impl Addresses {
    pub(super) fn new(cidr: ClusterCidr) -> Addresses {
        Addresses { cidr, next: GATEWAY + 1, taken: BTreeSet::from([GATEWAY]), left: BTreeMap::new() }
    }

    pub fn cidr(&self) -> ClusterCidr {
        self.cidr
    }

    /// Returns the number of allocated addresses, including the gateway.
    pub fn taken(&self) -> usize {
        self.taken.len()
    }

    /// Allocates a free address. Returns `None` if the range is exhausted.
    pub(crate) fn allocate(&mut self) -> Option<Ipv4Addr> {
        let hosts = self.cidr.hosts();
        let free = (self.next..=hosts).chain(1..self.next).find(|index| !self.taken.contains(index));
        let Some(index) = free else { return self.left.pop_first().map(|(_, ip)| ip) };
        self.taken.insert(index);
        self.next = if index == hosts { 1 } else { index + 1 };
        self.cidr.host(index)
    }

    /// Allocates an address for a node or workload, reusing the one that its name had before, if any.
    pub(crate) fn rejoin(&mut self, name: &str) -> Option<Ipv4Addr> {
        self.left.remove(name).or_else(|| self.allocate())
    }

    /// Keeps the address of a deleted node or workload for reuse under the same name.
    pub(super) fn leave(&mut self, name: &str, ip: Ipv4Addr) {
        self.left.insert(name.to_owned(), ip);
    }

    pub(super) fn release(&mut self, ip: Ipv4Addr) {
        if let Some(index) = self.cidr.index(ip) {
            self.taken.remove(&index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_given_out_in_turn_and_never_twice() {
        let mut addresses = Addresses::new("10.0.0.0/28".parse().unwrap());
        let all: Vec<_> = std::iter::from_fn(|| addresses.allocate()).collect();
        assert_eq!(all.len(), 13, "14 hosts minus the gateway");
        assert_eq!(all.first(), Some(&Ipv4Addr::new(10, 0, 0, 2)));
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 13);
        addresses.release(all[4]);
        assert_eq!(addresses.allocate(), Some(all[4]));
        assert_eq!(addresses.allocate(), None);
    }

    #[test]
    fn a_deleted_node_s_address_waits_for_it_as_long_as_there_are_others() {
        let mut addresses = Addresses::new("10.0.0.0/28".parse().unwrap());
        let (one, two) = ("one", "two");
        let ips = [addresses.rejoin(one).unwrap(), addresses.rejoin(two).unwrap()];
        addresses.leave(one, ips[0]);
        addresses.leave(two, ips[1]);
        assert_eq!(addresses.rejoin(two), Some(ips[1]));
        let others: Vec<_> = std::iter::from_fn(|| addresses.allocate()).collect();
        assert_eq!((others.len(), others.last()), (12, Some(&ips[0])));
        assert_eq!(addresses.rejoin(one), None);
    }

    #[test]
    fn a_freed_address_rests() {
        let mut addresses = Addresses::new("10.0.0.0/28".parse().unwrap());
        let first = addresses.allocate().unwrap();
        addresses.release(first);
        assert_ne!(addresses.allocate(), Some(first));
    }
}
