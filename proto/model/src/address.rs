//! The cluster's flat address range, and the MAC address and UID range that are derived from a
//! task's IP. Both are the same on every node, so they survive a migration.

use std::collections::BTreeSet;
use std::fmt;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

/// Size of each container's UID range.
pub const ID_RANGE: u32 = 1 << 16;

/// The cluster's address range: an IPv4 network of 16 to 65,536 addresses. The upper bound exists
/// because each address also gets its own range of 65,536 host UIDs, and UIDs have 32 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ipnet::Ipv4Net", into = "ipnet::Ipv4Net")]
pub struct ClusterCidr(ipnet::Ipv4Net);

/// The cluster CIDR is too small or too large.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid cluster CIDR {0}: must be an IPv4 prefix from /16 to /28")]
pub struct CidrError(ipnet::Ipv4Net);

impl TryFrom<ipnet::Ipv4Net> for ClusterCidr {
    type Error = CidrError;
    fn try_from(net: ipnet::Ipv4Net) -> Result<Self, CidrError> {
        if (16..=28).contains(&net.prefix_len()) {
            Ok(Self(net.trunc()))
        } else {
            Err(CidrError(net))
        }
    }
}

impl From<ClusterCidr> for ipnet::Ipv4Net {
    fn from(cidr: ClusterCidr) -> Self {
        cidr.0
    }
}

impl std::str::FromStr for ClusterCidr {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let net: ipnet::Ipv4Net =
            text.parse().map_err(|e| format!("invalid cluster CIDR {text:?}: {e}"))?;
        net.try_into().map_err(|e: CidrError| e.to_string())
    }
}

impl fmt::Display for ClusterCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl ClusterCidr {
    /// The prefix length in bits.
    pub fn prefix_len(self) -> u8 {
        self.0.prefix_len()
    }

    /// The IP of the DNS server that every agent runs: the first host address, which is never
    /// assigned to a task or a node. It is the same on every node, so it stays valid after a
    /// migration.
    pub fn resolver(self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.0.network()) + 1)
    }

    /// The service IP range: the sibling of the cluster CIDR within their common supernet, such as
    /// 10.89.0.0/16 for 10.88.0.0/16.
    #[must_use]
    pub fn services(self) -> ClusterCidr {
        let length = self.0.prefix_len();
        let network = u32::from(self.0.network()) ^ 1 << (32 - u32::from(length));
        ClusterCidr(ipnet::Ipv4Net::new_assert(Ipv4Addr::from(network), length))
    }

    /// Number of host addresses, excluding the network and broadcast addresses.
    pub fn hosts(self) -> u32 {
        (1 << (32 - u32::from(self.0.prefix_len()))) - 2
    }

    /// The address at offset `index` in the cluster CIDR, if `index` is from 1 to
    /// [`ClusterCidr::hosts`].
    pub fn host(self, index: u32) -> Option<Ipv4Addr> {
        let valid = (1..=self.hosts()).contains(&index);
        valid.then(|| Ipv4Addr::from(u32::from(self.0.network()) + index))
    }

    /// The offset of `ip` from the start of the cluster CIDR, or `None` if it is not one of its
    /// host addresses.
    pub fn index(self, ip: Ipv4Addr) -> Option<u32> {
        let index = u32::from(ip).checked_sub(u32::from(self.0.network()))?;
        (1..=self.hosts()).contains(&index).then_some(index)
    }

    /// The first host UID of the private UID range that belongs to a task IP.
    pub fn id_base(self, ip: Ipv4Addr) -> Option<u32> {
        self.index(ip).map(|index| index * ID_RANGE)
    }
}

/// Offsets of addresses in the cluster CIDR, from `first` to `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OffsetRange {
    pub first: u32,
    pub last: u32,
}

impl OffsetRange {
    /// The most ranges that [`OffsetRange::merge`] returns.
    pub const COUNT_MAX: usize = 256;

    pub fn contains(self, offset: u32) -> bool {
        (self.first..=self.last).contains(&offset)
    }

    /// Returns sorted, disjoint ranges that cover all of `ranges`. If there would be too many, the
    /// last one also covers the gaps.
    pub fn merge(ranges: impl IntoIterator<Item = OffsetRange>) -> Vec<OffsetRange> {
        let mut merged: Vec<OffsetRange> = Vec::new();
        for range in BTreeSet::from_iter(ranges) {
            let is_full = merged.len() == OffsetRange::COUNT_MAX;
            match merged.last_mut() {
                Some(before) if is_full || range.first <= before.last.saturating_add(1) => {
                    before.last = before.last.max(range.last);
                }
                Some(_) | None => merged.push(range),
            }
        }
        merged
    }
}

/// An Ethernet address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    /// The locally administered MAC address that is derived from a task's IP.
    pub fn of(ip: Ipv4Addr) -> Mac {
        let [a, b, c, d] = ip.octets();
        Mac([0x02, 0xd7, a, b, c, d])
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_determines_mac_and_id_range() {
        let cidr: ClusterCidr = "10.88.0.0/16".parse().unwrap();
        let ip = cidr.host(300).unwrap();
        assert_eq!(ip, Ipv4Addr::new(10, 88, 1, 44));
        assert_eq!(cidr.index(ip), Some(300));
        assert_eq!(cidr.id_base(ip), Some(300 * 65_536));
        assert_eq!(Mac::of(ip).to_string(), "02:d7:0a:58:01:2c");
    }

    #[test]
    fn merged_ranges_cover_all_offsets() {
        let range = |first, last| OffsetRange { first, last };
        let merged = OffsetRange::merge([range(9, 9), range(1, 5), range(2, 3), range(6, 7)]);
        assert_eq!(merged, [range(1, 7), range(9, 9)]);

        let many = OffsetRange::merge((0..1000).map(|half| range(2 * half, 2 * half)));
        assert_eq!((many.len(), many.last()), (OffsetRange::COUNT_MAX, Some(&range(510, 1998))));
    }

    #[test]
    fn last_id_range_does_not_overflow() {
        let cidr: ClusterCidr = "10.88.0.0/16".parse().unwrap();
        let last = cidr.id_base(cidr.host(cidr.hosts()).unwrap()).unwrap();
        assert!(last.checked_add(ID_RANGE).is_some());
    }

    #[test]
    fn service_range_is_sibling_cidr() {
        for (tasks, services) in [
            ("10.88.0.0/16", "10.89.0.0/16"),
            ("10.89.0.0/16", "10.88.0.0/16"),
            ("10.0.0.16/28", "10.0.0.0/28"),
        ] {
            assert_eq!(tasks.parse::<ClusterCidr>().unwrap().services().to_string(), services);
        }
    }

    #[test]
    fn network_and_broadcast_are_not_hosts() {
        let cidr: ClusterCidr = "10.0.0.0/28".parse().unwrap();
        assert_eq!((cidr.host(0), cidr.host(15)), (None, None));
        assert_eq!(cidr.index(Ipv4Addr::new(10, 0, 0, 15)), None);
        assert!("10.0.0.0/8".parse::<ClusterCidr>().is_err());
    }
}
