//! Renders the nftables `bridge` table, which sees the Ethernet frames between bridge ports.
//!
//! A task is *closed* if it has an ingress policy. These rules use no connection tracking:
//! flags tell a TCP reply, and [`super::udp`] a UDP reply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::{Node, addresses_of, elements, floating_ports_set, set};
use crate::address::{HOST_END_PREFIX, Mac, host_end_name};
use crate::firewall::{FILTERED_MARK, FirewallRules, REQUEST_MARK, UNADMITTED_MARK};
use crate::flows::Transport;
use crate::node::MISS_PORT;
use crate::vxlan::TUNNEL;

/// Matches any fragment of an IP datagram.
const IS_FRAGMENT: &str = "ip frag-off & 0x3fff != 0";
/// Matches a fragment other than the first. Only the first has ports to match on.
const IS_LATER_FRAGMENT: &str = "ip frag-off & 0x1fff != 0";
/// Matches a fragment other than the last.
const HAS_MORE_FRAGMENTS: &str = "ip frag-off & 0x2000 != 0";

/// Renders the table with the rules against spoofing and for ingress policies.
pub(super) fn table(node: &Node<'_>, rules: &FirewallRules) -> String {
    let node_mac = Mac::of(node.spec.overlay.addr());
    [
        "\ntable bridge dray {\n".to_owned(),
        source_sets(rules),
        closed_sets(rules),
        admitted(&rules.ingress_restricted),
        floating_ports_set(rules),
        anti_spoofing_chain(),
        ingress_chains(node_mac),
        buffered_frames_chain(node_mac),
        udp_chains(),
        "}\n".to_owned(),
    ]
    .concat()
}

/// Renders the sets of the source MAC and IP addresses that tasks may use. `owners` ties them to
/// the instance's veth. `senders` has no interface, because the node itself sends buffered frames.
fn source_sets(rules: &FirewallRules) -> String {
    let sources_of = |task_ip: Ipv4Addr| {
        addresses_of(rules, task_ip).map(move |address| format!("{} . {address}", Mac::of(task_ip)))
    };

    let mut owners = Vec::new();
    for (instance, task_ip) in &rules.instances {
        for source in sources_of(*task_ip) {
            owners.push(format!("\"{}\" . {source}", host_end_name(instance)));
        }
    }

    let task_ips: BTreeSet<Ipv4Addr> = rules.instances.values().copied().collect();
    let senders = task_ips.into_iter().flat_map(sources_of);

    [
        set("owners", "ifname . ether_addr . ipv4_addr", owners),
        set("senders", "ether_addr . ipv4_addr", senders),
    ]
    .concat()
}

/// Renders the sets of the closed tasks' addresses and of their veths.
fn closed_sets(rules: &FirewallRules) -> String {
    let addresses = rules.ingress_restricted.keys().flat_map(|task| addresses_of(rules, *task));
    let links = rules
        .instances
        .iter()
        .filter(|(_, address)| rules.ingress_restricted.contains_key(address))
        .map(|(instance, _)| format!("\"{}\"", host_end_name(instance)));

    [set("closed", "ipv4_addr", addresses), set("closed_links", "ifname", links)].concat()
}

/// Renders each distinct set of admitted clients, with chains that accept packets from and to them,
/// and the maps from closed tasks to those chains. So the tasks of an isolated namespace share one
/// list of its addresses.
fn admitted(clients_by_task: &BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>) -> String {
    let mut tasks_by_clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (task, clients) in clients_by_task.iter().filter(|(_, clients)| !clients.is_empty()) {
        tasks_by_clients.entry(clients).or_default().push(task);
    }

    let mut chains = String::new();
    let mut admissions = Vec::new();
    let mut answers = Vec::new();
    for (number, (clients, tasks)) in tasks_by_clients.into_iter().enumerate() {
        chains += &set(&format!("clients_{number}"), "ipv4_addr", clients);
        chains += &format!("    chain admit_{number} {{ ip saddr @clients_{number} accept; }}\n");
        chains += &format!("    chain answer_{number} {{ ip daddr @clients_{number} accept; }}\n");
        admissions.extend(tasks.iter().map(|task| format!("{task} : jump admit_{number}")));
        answers.extend(tasks.iter().map(|task| format!("{task} : jump answer_{number}")));
    }

    let maps = [("admitted", admissions), ("answered", answers)].map(|(name, jumps)| {
        format!("    map {name} {{ type ipv4_addr : verdict;{} }}\n", elements(jumps))
    });
    chains + &maps.concat()
}

/// Renders the chain that lets an instance send only IPv4 and ARP, from its own MAC and IP address.
fn anti_spoofing_chain() -> String {
    format!(
        r#"
    chain sent {{
        type filter hook prerouting priority -300; policy accept;
        iifname != "{HOST_END_PREFIX}*" accept
        ether type ip iifname . ether saddr . ip saddr @owners accept
        ether type arp iifname . ether saddr . arp saddr ip @owners \
            iifname . arp saddr ether . arp saddr ip @owners accept
        drop
    }}
"#
    )
}

/// Renders the chains that let only admitted clients connect to closed tasks.
///
/// `@closed` has the closed tasks' addresses, and `@closed_links` their veths. `@admitted` maps
/// each task to a chain that accepts its admitted clients, so the rules after it see only other
/// senders. `@floating_ports` has the ports of floating IPs, to which anybody may connect.
///
/// Not every kernel can reject in a bridge table. So a denied TCP connection is readdressed to
/// `node_mac`, which passes it up to the node, and the node rejects it.
fn ingress_chains(node_mac: Mac) -> String {
    let deny = format!("ether daddr set {node_mac} meta pkttype set host accept");
    format!(
        r#"
    chain arriving {{
        type filter hook prerouting priority -200; policy accept;
        ip daddr != @closed accept
        ip daddr vmap @admitted
        # A split TCP header would hide its flags from the rules below.
        meta l4proto tcp {IS_FRAGMENT} drop
        {IS_LATER_FRAGMENT} accept
        ip daddr . meta l4proto . th dport @floating_ports accept
        # Deny what opens a connection.
        tcp flags & (syn | ack) == syn {deny}
        meta l4proto udp meta mark set {UNADMITTED_MARK:#x}
        meta l4proto != {{ tcp, udp, icmp }} drop
    }}

    chain bridged {{
        type filter hook forward priority 0; policy accept;
        # Broadcast and multicast would bypass the address checks above, also in a unicast frame.
        oifname @closed_links ether type ip meta pkttype {{ broadcast, multicast }} drop
        oifname @closed_links ip daddr != @closed drop
        oifname "{HOST_END_PREFIX}*" meta mark != {UNADMITTED_MARK:#x} \
            meta mark set {FILTERED_MARK:#x}
    }}
"#
    )
}

/// Renders the chain for the frames that were buffered during a migration. The node itself sends
/// them afterwards, so they bypass prerouting, and its checks are repeated here.
fn buffered_frames_chain(node_mac: Mac) -> String {
    format!(
        r#"
    chain released {{
        type filter hook output priority 0; policy accept;
        ether saddr {node_mac} accept
        ether type ip ether saddr . ip saddr != @senders drop
        ip daddr != @closed accept
        ip daddr vmap @admitted
        meta l4proto tcp {IS_FRAGMENT} drop
        {IS_LATER_FRAGMENT} accept
        ip daddr . meta l4proto . th dport @floating_ports accept
        tcp flags & (syn | ack) == syn drop
        meta l4proto udp meta mark set {UNADMITTED_MARK:#x}
    }}
"#
    )
}

/// Renders the chains that run before and after those of [`super::udp`].
fn udp_chains() -> String {
    format!(
        r#"
    # What a task sends to its admitted clients needs no record.
    chain requesting {{
        type filter hook postrouting priority -10; policy accept;
        meta l4proto != udp accept
        ip saddr != @closed accept
        meta mark {UNADMITTED_MARK:#x} accept
        {IS_LATER_FRAGMENT} accept
        ip saddr vmap @answered
        ether type ip meta mark set {REQUEST_MARK:#x}
    }}

    # While a task migrates here or away, the node that has it knows its requests, and decides.
    chain unrequested {{
        type filter hook postrouting priority 10; policy accept;
        meta mark {UNADMITTED_MARK:#x} oifname != {{ "{TUNNEL}", "{MISS_PORT}" }} drop
    }}
"#
    )
}

/// Renders the chains that make a UDP reply come from the floating IP to which a client in the
/// cluster sent its request. Without them, a server that is bound to the wildcard address would
/// answer from its task's address.
pub(super) fn floating_replies(node: &Node<'_>, rules: &FirewallRules) -> String {
    let mut floating_by_task = Vec::new();
    for (address, floating) in &rules.floating {
        if floating.ports.iter().any(|(transport, _)| *transport == Transport::Udp) {
            floating_by_task.push(format!("{} : {address}", floating.task));
        }
    }

    if floating_by_task.is_empty() {
        return String::new();
    }

    let floating_by_task = floating_by_task.join(", ");
    let overlay_range = node.spec.overlay.trunc();
    format!(
        r#"
table bridge dray {{
    map floating_of {{ type ipv4_addr : ipv4_addr; elements = {{ {floating_by_task} }} }}
    set asked {{
        type ether_addr . inet_service . ipv4_addr . inet_service
        flags dynamic,timeout; timeout 30s;
    }}
    set askers {{ type ipv4_addr; flags dynamic,timeout; timeout 30s; }}
    set fragmented {{ typeof ip saddr . ip daddr . ip id; flags dynamic,timeout; timeout 1s; }}

    # Records each request in `asked`, as the task's MAC and port and the client's address and port.
    chain floating_requests {{
        type filter hook output priority 10; policy accept;
        ip saddr != {overlay_range} accept
        ip daddr . meta l4proto . th dport != @floating_ports accept
        # One client must not fill `asked`: beyond this rate, its new requests aren't recorded.
        ether daddr . udp dport . ip saddr . udp sport != @asked \
            update @askers {{ ip saddr limit rate over 300/second burst 1000 packets }} accept
        update @asked {{ ether daddr . udp dport . ip saddr . udp sport }}
    }}

    # Rewrites the source of a reply to a recorded request.
    chain floating_replies {{
        type filter hook prerouting priority -100; policy accept;
        ip protocol != udp accept
        # A later fragment has no ports. It is rewritten if its first fragment was.
        {IS_LATER_FRAGMENT} ip saddr . ip daddr . ip id @fragmented \
            ip saddr set ip saddr map @floating_of
        {IS_LATER_FRAGMENT} accept
        ether saddr . udp sport . ip daddr . udp dport != @asked accept
        {HAS_MORE_FRAGMENTS} update @fragmented {{ ip saddr . ip daddr . ip id }}
        ip saddr set ip saddr map @floating_of
    }}
}}
"#
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_with_the_same_clients_share_their_list() {
        let clients: BTreeSet<Ipv4Addr> = (0..500).map(Ipv4Addr::from).collect();
        let rendered = admitted(&(1000..1250).map(|task| (task.into(), clients.clone())).collect());

        assert_eq!(rendered.matches("0.0.0.7,").count(), 1);
        assert_eq!(rendered.matches("jump admit_0").count(), 250);
    }
}
