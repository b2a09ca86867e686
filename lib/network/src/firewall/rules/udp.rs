//! Renders the rules that let a closed task receive replies to its UDP requests, and no other
//! datagram from a peer that it doesn't admit.
//!
//! Not every kernel has connection tracking for bridges, so the requests are recorded in a set. It
//! must outlive reloads, and so has a table of its own. Packet marks connect the two tables:
//!
//! ```text
//!   table dray                       table dray_udp                  table dray
//!   to an unadmitted peer:   REQUEST ----> recorded
//!   from an unadmitted peer: UNADMITTED -> unmarked if it is a reply -> dropped if still marked
//! ```
//!
//! What the node routes to the outside passes no bridge port, and conntrack admits its replies.

use crate::firewall::{FILTERED_MARK, REQUEST_MARK, UNADMITTED_MARK};
use crate::sets::{REQUESTS_SET, UDP_TABLE};

/// How long a peer may answer after the last datagram in either direction, in seconds. The default
/// of conntrack for a UDP stream.
const REQUEST_TIMEOUT_S: u32 = 120;
/// The default size of the conntrack table.
const REQUESTS_MAX: u32 = 262_144;
/// How many new pairs of ports are recorded per task. One task thus fills a quarter of the set at
/// most.
const REQUESTS_PER_SECOND_MAX: u32 = 500;
const REQUESTS_BURST_MAX: u32 = 5000;

/// Renders the table with the recorded requests. Loading it replaces the rules, and keeps the set.
pub(super) fn table() -> String {
    let request = "ip saddr . udp sport . ip daddr . udp dport";
    let reply = "ip daddr . udp dport . ip saddr . udp sport";

    format!(
        r"
table bridge {UDP_TABLE} {{ }}
flush table bridge {UDP_TABLE}
table bridge {UDP_TABLE} {{
    set {REQUESTS_SET} {{
        type ipv4_addr . inet_service . ipv4_addr . inet_service
        flags dynamic,timeout; timeout {REQUEST_TIMEOUT_S}s; size {REQUESTS_MAX}; gc-interval 10s;
    }}
    set requesters {{ type ipv4_addr; flags dynamic,timeout; timeout {REQUEST_TIMEOUT_S}s; }}

    chain tracked {{
        type filter hook postrouting priority 0; policy accept;
        meta mark {UNADMITTED_MARK:#x} {reply} @{REQUESTS_SET} \
            update @{REQUESTS_SET} {{ {reply} }} meta mark set {FILTERED_MARK:#x}
        meta mark != {REQUEST_MARK:#x} accept
        meta mark set {FILTERED_MARK:#x}
        {request} @{REQUESTS_SET} update @{REQUESTS_SET} {{ {request} }} accept
        update @requesters {{ ip saddr \
            limit rate over {REQUESTS_PER_SECOND_MAX}/second burst {REQUESTS_BURST_MAX} packets }} \
            accept
        update @{REQUESTS_SET} {{ {request} }}
    }}
}}
"
    )
}
