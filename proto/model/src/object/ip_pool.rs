//! The pools that [floating IPs](crate::floating_ip) come from.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};

use crate::ids::is_label;
use crate::validate::Violations;

/// Maximum number of addresses in one pool. A /20, which keeps the search for a free address short.
const ADDRESSES_MAX: u64 = 4096;

/// The desired state of a pool of floating IPs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpPoolSpec {
    /// The network on which packets for the addresses arrive. Only its nodes run tasks that have
    /// one.
    pub network: Ipv4Net,
    pub addresses: Vec<AddressRange>,
    /// The namespaces that may use the pool. Empty allows all.
    pub namespaces: BTreeSet<String>,
}

/// Consecutive addresses, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressRange {
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
}

impl IpPoolSpec {
    pub fn contains(&self, address: Ipv4Addr) -> bool {
        self.overlaps(AddressRange { first: address, last: address })
    }

    pub fn overlaps(&self, other: AddressRange) -> bool {
        self.addresses.iter().any(|range| range.overlaps(other))
    }

    pub fn hosts(&self) -> impl Iterator<Item = Ipv4Addr> {
        self.addresses.iter().flat_map(|range| range.first..=range.last)
    }

    pub fn allows(&self, namespace: &str) -> bool {
        self.namespaces.is_empty() || self.namespaces.contains(namespace)
    }

    pub(super) fn check(&self, found: &mut Violations<'_>) {
        let network = self.network;
        let problem = format!("{network} has host bits: write {}", network.trunc());
        found.check(network == network.trunc(), "network", problem);

        // Check the count first, because the next check visits every address.
        let count: u64 = self.addresses.iter().map(|range| range.size()).sum();
        if !(1..=ADDRESSES_MAX).contains(&count) {
            return found
                .add("addresses", format!("has {count} addresses: use 1 to {ADDRESSES_MAX}"));
        }

        if let Some(address) = self.hosts().find(|address| !is_host_address(*address, network)) {
            found.add("addresses", format!("{address} can't be a host's address; leave it out"));
        }

        for (i, range) in self.addresses.iter().enumerate() {
            let is_unique = !self.addresses[..i].iter().any(|earlier| earlier.overlaps(*range));
            found.check(
                is_unique,
                format_args!("addresses[{i}]"),
                format!("{range} overlaps an earlier item"),
            );
        }

        found.check(
            self.namespaces.iter().all(|name| is_label(name)),
            "namespaces",
            "has an invalid name",
        );
    }
}

fn is_host_address(address: Ipv4Addr, network: Ipv4Net) -> bool {
    let is_unicast = (1..224).contains(&address.octets()[0]);
    is_unicast
        && !address.is_loopback()
        && address != network.network()
        && address != network.broadcast()
}

impl AddressRange {
    fn size(self) -> u64 {
        u64::from(u32::from(self.last).saturating_sub(self.first.into())) + 1
    }

    fn overlaps(self, other: AddressRange) -> bool {
        self.first <= other.last && other.first <= self.last
    }
}

impl From<Ipv4Net> for AddressRange {
    fn from(network: Ipv4Net) -> AddressRange {
        AddressRange { first: network.network(), last: network.broadcast() }
    }
}

impl FromStr for AddressRange {
    type Err = String;
    fn from_str(text: &str) -> Result<AddressRange, String> {
        if let Ok(network) = text.parse::<Ipv4Net>() {
            return Ok(network.into());
        }

        let (first, last) = text.split_once('-').unwrap_or((text, text));
        if let Ok(first) = first.trim().parse::<Ipv4Addr>()
            && let Ok(last) = last.trim().parse::<Ipv4Addr>()
            && first <= last
        {
            return Ok(AddressRange { first, last });
        }

        Err(format!(
            "invalid addresses {text:?}: use 192.0.2.50, 192.0.2.50-192.0.2.59 or 192.0.2.64/28"
        ))
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AddressRange { first, last } = self;
        if first == last { write!(f, "{first}") } else { write!(f, "{first}-{last}") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problems(network: &str, addresses: &[&str]) -> String {
        let addresses = addresses.iter().map(|text| text.parse().unwrap()).collect();
        let spec =
            IpPoolSpec { network: network.parse().unwrap(), addresses, ..Default::default() };
        Violations::collect("", |found| spec.check(found)).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn pools_are_validated() {
        let table: [(_, &[_], _); 7] = [
            ("192.0.2.0/24", &["192.0.2.50-192.0.2.59", "192.0.2.64/28", "198.51.100.7"], ""),
            (
                "192.0.2.1/24",
                &["192.0.2.50"],
                "network: 192.0.2.1/24 has host bits: write 192.0.2.0/24",
            ),
            ("192.0.2.0/24", &[], "addresses: has 0 addresses: use 1 to 4096"),
            ("192.0.2.0/24", &["0.0.0.0/0"], "addresses: has 4294967296 addresses: use 1 to 4096"),
            (
                "192.0.2.0/24",
                &["192.0.2.240/28"],
                "addresses: 192.0.2.255 can't be a host's address; leave it out",
            ),
            (
                "192.0.2.0/24",
                &["224.0.0.1"],
                "addresses: 224.0.0.1 can't be a host's address; leave it out",
            ),
            (
                "192.0.2.0/24",
                &["192.0.2.64/28", "192.0.2.70"],
                "addresses[1]: 192.0.2.70 overlaps an earlier item",
            ),
        ];
        for (network, addresses, expected) in table {
            assert_eq!(problems(network, addresses), expected);
        }

        assert!("192.0.2.9-192.0.2.1".parse::<AddressRange>().is_err());
    }
}
