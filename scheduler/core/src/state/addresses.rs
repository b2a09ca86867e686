//! IP address allocation from the cluster's CIDR range.

use std::net::Ipv4Addr;

use dray_model::address::{ClusterCidr, OffsetRange};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// Offset of the gateway's IP address within the cluster's CIDR range. Every node's bridge has this
/// address, so a container's default route stays valid after a migration.
const GATEWAY: u32 = 1;

/// IP address allocator. Allocates round-robin, so that a freed address isn't reused soon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressPool {
    cidr: ClusterCidr,
    /// Offset within the CIDR range at which the search for a free IP address starts.
    next: u32,
    taken: OrdSet<u32>,
    /// Addresses of deleted nodes or workloads, by name. If the name is recreated, it gets its old
    /// address back, unless the range was exhausted in the meantime.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    left: OrdMap<String, Ipv4Addr>,
    /// The addresses whose containers' IDs belong to a user of some node. Sorted and disjoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    avoided: Vec<OffsetRange>,
}

impl AddressPool {
    pub(super) fn new(cidr: ClusterCidr) -> AddressPool {
        AddressPool {
            cidr,
            next: GATEWAY + 1,
            taken: OrdSet::unit(GATEWAY),
            left: OrdMap::new(),
            avoided: Vec::new(),
        }
    }

    pub fn cidr(&self) -> ClusterCidr {
        self.cidr
    }

    /// Returns the number of allocated addresses, including the gateway.
    pub fn taken(&self) -> usize {
        self.taken.len()
    }

    /// Returns how many more addresses can be allocated.
    pub(crate) fn free(&self) -> usize {
        (self.cidr.hosts() as usize + self.left.len()).saturating_sub(self.taken.len())
    }

    /// Allocates a free address. Returns `None` if the range is exhausted.
    pub(crate) fn allocate(&mut self) -> Option<Ipv4Addr> {
        if self.taken.len() >= self.cidr.hosts() as usize {
            return self.take_retained();
        }

        let index = self.free_offsets().next()?;
        self.take(index)
    }

    /// Allocates an address whose IDs no user of a node has. If there is none, allocates any, so
    /// that no node can keep the cluster from creating tasks.
    pub(crate) fn allocate_for_task(&mut self) -> Option<Ipv4Addr> {
        let unshared = self.free_offsets().find(|index| !self.is_avoided(*index));
        match unshared {
            Some(index) => self.take(index),
            None => self.allocate(),
        }
    }

    /// Replaces the addresses that [`AddressPool::allocate_for_task`] avoids.
    pub(crate) fn avoid(&mut self, ranges: Vec<OffsetRange>) {
        self.avoided = OffsetRange::merge(ranges);
    }

    fn is_avoided(&self, index: u32) -> bool {
        let candidate = self.avoided.partition_point(|range| range.last < index);
        self.avoided.get(candidate).is_some_and(|range| range.contains(index))
    }

    /// Returns the offsets of the free addresses, in the order of their turns.
    fn free_offsets(&self) -> impl Iterator<Item = u32> {
        let all = (self.next..=self.cidr.hosts()).chain(1..self.next);
        all.filter(|index| !self.taken.contains(index))
    }

    fn take(&mut self, index: u32) -> Option<Ipv4Addr> {
        self.taken.insert(index);
        self.next = if index == self.cidr.hosts() { 1 } else { index + 1 };
        self.cidr.host(index)
    }

    fn take_retained(&mut self) -> Option<Ipv4Addr> {
        let (name, _) = self.left.get_min()?.clone();
        self.left.remove(&name)
    }

    /// Allocates an address for a node or workload, reusing the one that its name had before, if
    /// any.
    pub(crate) fn allocate_for(&mut self, name: &str) -> Option<Ipv4Addr> {
        self.left.remove(name).or_else(|| self.allocate())
    }

    /// Marks an address as allocated, because a node reports it in use. Returns false if the pool
    /// can't contain it.
    pub(crate) fn claim(&mut self, ip: Ipv4Addr) -> bool {
        let Some(index) = self.cidr.index(ip).filter(|index| *index != GATEWAY) else {
            return false;
        };
        // The addresses below it have probably been used too.
        if (self.next..self.cidr.hosts()).contains(&index) {
            self.next = index + 1;
        }

        if self.taken.insert(index).is_some() {
            self.left = self
                .left
                .iter()
                .filter(|(_, left)| **left != ip)
                .map(|(name, ip)| (name.clone(), *ip))
                .collect();
        }

        true
    }

    /// Keeps the address of a deleted node or workload for reuse under the same name.
    pub(super) fn retain_for(&mut self, name: &str, ip: Ipv4Addr) {
        self.left.insert(name.to_owned(), ip);
    }

    pub(crate) fn release(&mut self, ip: Ipv4Addr) {
        if let Some(index) = self.cidr.index(ip) {
            self.taken.remove(&index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn allocates_round_robin_without_duplicates() {
        let mut addresses = AddressPool::new("10.0.0.0/28".parse().unwrap());
        let all: Vec<_> = std::iter::from_fn(|| addresses.allocate()).collect();
        assert_eq!(all.len(), 13, "14 hosts minus the gateway");
        assert_eq!(all.first(), Some(&Ipv4Addr::new(10, 0, 0, 2)));
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 13);
        addresses.release(all[4]);
        assert_eq!(addresses.allocate(), Some(all[4]));
        assert_eq!(addresses.allocate(), None);
    }

    #[test]
    fn tasks_get_the_addresses_of_host_users_last() {
        let mut addresses = AddressPool::new("10.0.0.0/28".parse().unwrap());
        addresses
            .avoid(vec![OffsetRange { first: 8, last: 13 }, OffsetRange { first: 1, last: 5 }]);

        let all = std::iter::from_fn(|| addresses.allocate_for_task());
        let all: Vec<u8> = all.map(|ip| ip.octets()[3]).collect();
        assert_eq!((&all[..3], all.len()), (&[6, 7, 14][..], 13));
    }

    #[test]
    fn retained_address_is_reused_last() {
        let mut addresses = AddressPool::new("10.0.0.0/28".parse().unwrap());
        let one = "one";
        let two = "two";
        let ips = [addresses.allocate_for(one).unwrap(), addresses.allocate_for(two).unwrap()];
        addresses.retain_for(one, ips[0]);
        addresses.retain_for(two, ips[1]);
        assert_eq!(addresses.allocate_for(two), Some(ips[1]));

        let others: Vec<_> = std::iter::from_fn(|| addresses.allocate()).collect();
        assert_eq!((others.len(), others.last()), (12, Some(&ips[0])));
        assert_eq!(addresses.allocate_for(one), None);
    }

    #[test]
    fn freed_address_is_not_reused_immediately() {
        let mut addresses = AddressPool::new("10.0.0.0/28".parse().unwrap());
        let first = addresses.allocate().unwrap();
        addresses.release(first);
        assert_ne!(addresses.allocate(), Some(first));
    }
}
