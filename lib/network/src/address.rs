//! MAC addresses and network interface names, derived from IP addresses and task instance IDs.
//!
//! The functions are pure, so the source and target of a migration compute the same values without
//! coordination.

use std::fmt;
use std::net::Ipv4Addr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::digest::{SHA256, digest};

/// First two bytes of every Dray MAC address: locally administered and unicast.
const MAC_PREFIX: [u8; 2] = [0x02, 0xd7];

/// Name prefix of the host end of every task's veth pair. [`crate::veth`] uses it to find leftover
/// interfaces.
pub const HOST_END_PREFIX: &str = "dv";

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

impl Mac {
    pub(crate) const BROADCAST: Mac = Mac([0xff; 6]);

    /// Derives the MAC address for an IP address in the cluster network: `02:d7` followed by the
    /// four bytes of `ip`.
    pub fn of(ip: Ipv4Addr) -> Self {
        let [a, b, c, d] = ip.octets();
        Self([MAC_PREFIX[0], MAC_PREFIX[1], a, b, c, d])
    }

    /// Returns the IP address this MAC was derived from, or `None` if it lacks Dray's prefix.
    pub fn ip(self) -> Option<Ipv4Addr> {
        let [p, q, a, b, c, d] = self.0;
        ([p, q] == MAC_PREFIX).then(|| Ipv4Addr::new(a, b, c, d))
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

/// Returns the interface name of the host end of a task instance's veth pair: at most 15 bytes, and
/// stable across restarts. Users choose the names of tasks, so it has 78 bits of a cryptographic
/// hash.
pub fn host_end_name(instance: &str) -> String {
    let hash = URL_SAFE_NO_PAD.encode(digest(&SHA256, instance.as_bytes()));
    format!("{HOST_END_PREFIX}{hash:.13}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_round_trips_with_ip() {
        let ip = Ipv4Addr::new(10, 88, 1, 200);
        assert_eq!(Mac::of(ip).to_string(), "02:d7:0a:58:01:c8");
        assert_eq!(Mac::of(ip).ip(), Some(ip));
        assert_eq!(Mac([0x02, 0x42, 10, 88, 1, 200]).ip(), None);
    }

    #[test]
    fn host_end_names_are_short_stable_and_unique() {
        assert_eq!(host_end_name("redis-0@3"), "dvHQ6mD2kmXNSGE");
        assert_eq!(host_end_name(&"long".repeat(60)).len(), 15);
        assert_ne!(host_end_name("redis-0@3"), host_end_name("redis-0@4"));

        // These collide in FNV-1a.
        assert_ne!(
            host_end_name("gghgjhccjkdin-0.shop@10"),
            host_end_name("nijioifadmdbo-0.team@10")
        );
    }
}
