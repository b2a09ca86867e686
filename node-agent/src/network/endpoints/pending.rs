//! Address lookups that are waiting for a scheduler to report the endpoint's location.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;

use dray_network::EndpointMiss;
use tokio::time::Instant;

/// How long an address lookup stays pending. ARP gives up after three seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum total size of the packets that are waiting for an address lookup, in bytes. Further
/// packets are dropped, and their senders retransmit them. Fits thousands of first packets.
const MAX_PENDING_BYTES: usize = 4 << 20;

/// The kernel's lookups that are waiting for a scheduler to report which node hosts an IP address,
/// grouped by that address.
#[derive(Debug, Default)]
pub(super) struct PendingLookups {
    addresses: BTreeMap<Ipv4Addr, PendingAddress>,
    bytes: usize,
}

#[derive(Debug)]
struct PendingAddress {
    since: Instant,
    lookups: Vec<EndpointMiss>,
}

impl PendingLookups {
    /// Queues an address lookup until its location is known, or drops it if the queue is full.
    pub(super) fn add(&mut self, miss: EndpointMiss, now: Instant) {
        let new = || PendingAddress { since: now, lookups: Vec::new() };
        let asked = self.addresses.entry(miss.address()).or_insert_with(new);
        if self.bytes + miss.size() <= MAX_PENDING_BYTES {
            self.bytes += miss.size();
            asked.lookups.push(miss);
        }
    }

    /// Removes and returns the pending lookups for an address.
    pub(super) fn take(&mut self, address: Ipv4Addr) -> Vec<EndpointMiss> {
        let misses = self.addresses.remove(&address).map(|asked| asked.lookups).unwrap_or_default();
        self.bytes -= misses.iter().map(EndpointMiss::size).sum::<usize>();
        misses
    }

    /// When the oldest pending lookup was queued.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.addresses.values().map(|asked| asked.since).min()
    }

    /// Drops the lookups that have timed out, and returns their addresses.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<Ipv4Addr> {
        let late = self.addresses.iter().filter(|(_, asked)| now - asked.since > LOOKUP_TIMEOUT);
        let late: Vec<Ipv4Addr> = late.map(|(address, _)| *address).collect();
        for address in late.iter() {
            let _ = self.take(*address);
        }
        late
    }
}
