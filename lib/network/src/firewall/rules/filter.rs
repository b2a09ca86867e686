//! Renders the nftables filter chains for the packets that the node receives, sends and forwards.
//!
//! Tasks are behind the bridge, so `iifname` of the bridge means "from the overlay". A task is
//! *closed* if it has an ingress policy, and *sealed* if it may not connect to hosts outside the
//! cluster. A *floating IP* is an address outside the overlay that follows its task from node to
//! node. A rule that doesn't apply is rendered as an empty string.

use std::net::Ipv4Addr;

use super::{Node, addresses_of, floating_ports_set, set};
use crate::address::Mac;
use crate::bridge::BRIDGE;
use crate::firewall::FirewallRules;
use crate::node::{NodeSpec, WIREGUARD_LINK};

/// Maximum number of external connections per task. By default, conntrack holds 262,144 entries in
/// total. So one task gets an eighth.
const CONNECTIONS_MAX: u32 = 32_768;

/// Per-task limit on UDP queries to the resolver. A small part of what a node's server answers in
/// docs/measured.md.
const DNS_QUERIES_PER_SECOND_MAX: u32 = 2000;
/// Per-task limit on TCP connections to the resolver. As many as a task may have forwarded queries
/// (`MAX_QUERIES_PER_CLIENT`).
const DNS_CONNECTIONS_MAX: u32 = 100;

/// Where clouds serve a machine's credentials and user data: at link-local addresses (RFC 3927),
/// and in Alibaba Cloud, Azure and Oracle Cloud at these.
const METADATA_ADDRESSES: &str = "{ 169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192 }";

/// The sets that track each task's use of its limits: external connections (`counted`), DNS
/// connections (`callers`) and DNS queries (`askers`).
///
/// The kernel limits a dynamic set to 65,535 elements. With an explicit `size`, it would allocate
/// all buckets at once and scan them every second.
const LIMIT_SETS: &str = "
    set counted { type ipv4_addr; flags dynamic; }
    set callers { type ipv4_addr; flags dynamic; }
    set askers { type ipv4_addr; flags dynamic,timeout; timeout 10s; }
";

/// Renders the filtering part of the table `ip dray`.
pub(super) fn table(node: &Node<'_>, rules: &FirewallRules) -> String {
    [
        "\ntable ip dray {\n".to_owned(),
        address_sets(rules),
        floating_chain(node, rules),
        LIMIT_SETS.to_owned(),
        untracked_chains(node),
        input_chain(node, rules),
        forward_chain(node, rules),
        output_chain(node),
        "}\n".to_owned(),
    ]
    .concat()
}

/// Renders the sets of addresses and ports that the chains match on. A node's gateway is its
/// address on the overlay.
fn address_sets(rules: &FirewallRules) -> String {
    let sealed = rules.egress_denied.iter().flat_map(|task| addresses_of(rules, *task));
    let published =
        rules.published.keys().map(|(transport, port)| format!("{} . {port}", transport.name()));
    let schedulers = rules
        .schedulers
        .iter()
        .filter(|scheduler| scheduler.is_ipv4())
        .map(|scheduler| format!("{} . {}", scheduler.ip(), scheduler.port()));

    [
        set("nodes", "ipv4_addr", rules.nodes.keys()),
        set("gateways", "ipv4_addr", rules.nodes.values()),
        set("closed", "ipv4_addr", rules.ingress_restricted.keys()),
        set("sealed", "ipv4_addr", sealed),
        set("published", "inet_proto . inet_service", published),
        set("schedulers", "ipv4_addr . inet_service", schedulers),
    ]
    .concat()
}

/// Renders the chains that run before connection tracking, and exempt packets from it. VXLAN isn't
/// tracked, so that no task connection can affect its routing. Nor is DNS, so that it can't fill
/// the conntrack table.
///
/// These chains also reject packets to service IPs. BPF replaces a service IP with a backend's
/// address on `connect`, so such a packet means that the service had no ready backend.
fn untracked_chains(node: &Node<'_>) -> String {
    let NodeSpec { port: vxlan_port, resolver, services, .. } = node.spec;
    format!(
        r#"
    chain untracked_in {{
        type filter hook prerouting priority raw; policy accept;
        iifname != "{BRIDGE}" udp dport {vxlan_port} notrack
        iifname "{BRIDGE}" ip daddr {resolver} udp dport 53 notrack
        # A node may see only a part of a floating IP's connection. UDP has no flags that tell a
        # reply, so it is tracked.
        ip daddr @floating meta l4proto != udp notrack
        ip saddr @floating meta l4proto != udp fib daddr type != local notrack
        # The service IP has no ready backend. This comes before routing, because the node may have
        # no default route.
        iifname "{BRIDGE}" ip daddr {services} meta l4proto tcp reject with tcp reset
        iifname "{BRIDGE}" ip daddr {services} reject
    }}

    chain untracked_out {{
        type filter hook output priority raw; policy accept;
        udp dport {vxlan_port} notrack
        oifname "{BRIDGE}" ip saddr {resolver} udp sport 53 notrack
    }}
"#
    )
}

/// Renders the chain for packets to floating IPs, and its sets. The set `detours` records the
/// floating IPs for which outside clients still send packets to this node, although the task is on
/// another. `forwarded_floating_ips` reads that set.
fn floating_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let overlay_range = node.spec.overlay.trunc();
    let ports_set = floating_ports_set(rules);
    let floating_set = set("floating", "ipv4_addr", rules.floating.keys());
    let is_local = |task: &Ipv4Addr| rules.instances.values().any(|local| local == task);
    let remote = rules.floating.iter().filter(|(_, floating)| !is_local(&floating.task));
    let remote_set = set("floating_elsewhere", "ipv4_addr", remote.map(|(address, _)| address));

    format!(
        r#"{floating_set}{remote_set}{ports_set}
    set detours {{ type ipv4_addr; flags dynamic,timeout; timeout 2s; }}

    # A floating IP accepts connections only on its declared ports, and replies to its own.
    chain to_floating {{
        # An outside host must not pose as a task.
        iifname != "{BRIDGE}" ip saddr {overlay_range} drop
        iifname != "{BRIDGE}" ip daddr @floating_elsewhere update @detours {{ ip daddr }}
        ip daddr . meta l4proto . th dport @floating_ports accept
        # Its TCP isn't tracked, so whatever doesn't open a connection counts as a reply.
        tcp flags & (syn | ack) == syn reject with tcp reset
        meta l4proto tcp accept
        meta l4proto udp ct state established accept
        icmp type {{ echo-request, echo-reply, destination-unreachable, time-exceeded }} accept
        drop
    }}

"#
    )
}

/// Renders the chain for packets to the node itself.
fn input_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let NodeSpec { port: vxlan_port, resolver, overlay, .. } = node.spec;
    let overlay_range = overlay.trunc();
    // Until the nodes are known, VXLAN packets are accepted from any host.
    let drop_vxlan_from_others = if rules.nodes.is_empty() {
        String::new()
    } else {
        format!("udp dport {vxlan_port} ip saddr != @nodes drop")
    };

    let drop_unencrypted = if node.spec.is_encrypted {
        format!("udp dport {vxlan_port} iifname != \"{WIREGUARD_LINK}\" drop")
    } else {
        String::new()
    };
    let accept_all_if_allowed = if rules.allow_node_access { "accept" } else { "" };

    format!(
        r#"
    chain received {{
        type filter hook input priority filter; policy accept;
        # Tasks may not send VXLAN, and outside hosts may not reach the node's overlay address.
        iifname "{BRIDGE}" udp dport {vxlan_port} drop
        iifname != {{ "{BRIDGE}", "lo" }} ip daddr {overlay_range} drop
        {drop_vxlan_from_others}
        {drop_unencrypted}
        iifname != "{BRIDGE}" accept

        # What remains comes from the overlay. Nodes may reach everything. Tasks may only reply,
        # ping and use DNS, unless they are allowed access to nodes.
        ct state established,related accept
        icmp type echo-request accept
        ip saddr @gateways accept
        {accept_all_if_allowed}

        # Rate-limit DNS per task, so that one task can't starve the others.
        ip daddr {resolver} udp dport 53 update @askers {{ \
            ip saddr limit rate over {DNS_QUERIES_PER_SECOND_MAX}/second \
            burst {DNS_QUERIES_PER_SECOND_MAX} packets }} drop
        ip daddr {resolver} tcp dport 53 ct state new \
            add @callers {{ ip saddr ct count over {DNS_CONNECTIONS_MAX} }} drop
        ip daddr {resolver} udp dport 53 accept
        ip daddr {resolver} tcp dport 53 accept
        meta l4proto tcp reject with tcp reset
        reject
    }}
"#
    )
}

/// Renders the chain for packets that the node routes from or to tasks.
///
/// Traffic between tasks is normally bridged, and doesn't reach this chain. The bridge's rules pass
/// up the packets that an ingress policy denies, so that they are rejected here. Packets to a
/// published port (`ct status dnat`) are exempt.
fn forward_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let vxlan_port = node.spec.port;
    let node_mac = Mac::of(node.spec.overlay.addr());
    // The node's own probe packets come from the overlay's first address, which no task has.
    let probe_source = node.spec.overlay.network();
    // Traffic that doesn't involve the tasks' bridge is forwarded only if the machine is a router.
    let unrelated_verdict = if node.is_router { "accept" } else { "drop" };
    let refuse_metadata = if rules.allow_metadata {
        String::new()
    } else {
        format!("ip daddr {METADATA_ADDRESSES} jump refused")
    };

    let mut refuse_schedulers = "";
    let mut refuse_nodes = "";
    if !rules.allow_node_access {
        refuse_schedulers = "ip daddr . tcp dport @schedulers reject with tcp reset";
        refuse_nodes = "ip daddr @nodes reject";
    }

    format!(
        r#"
    chain refused {{
        meta l4proto tcp reject with tcp reset
        reject
    }}

    chain forwarded {{
        type filter hook forward priority filter; policy accept;
        iifname != "{BRIDGE}" oifname != "{BRIDGE}" {unrelated_verdict}
        ip saddr {probe_source} iifname "{BRIDGE}" accept
        # Docker loads br_netfilter, which sends bridged frames here. The bridge table judges them.
        iifname "{BRIDGE}" oifname "{BRIDGE}" ether daddr != {node_mac} accept
        # Other nodes would mistake these packets for VXLAN traffic.
        iifname "{BRIDGE}" udp dport {vxlan_port} drop
        ip daddr @floating goto to_floating

        # From outside, accept only replies and traffic to published ports.
        iifname != "{BRIDGE}" ct state established,related accept
        iifname != "{BRIDGE}" ct status dnat accept
        iifname != "{BRIDGE}" drop

        # From task to task. The bridge table passes up what an ingress policy denies.
        oifname "{BRIDGE}" ip daddr @closed ct status ! dnat meta l4proto tcp reject with tcp reset
        oifname "{BRIDGE}" ip daddr @closed ct status ! dnat reject
        oifname "{BRIDGE}" accept

        # From a task to the outside.
        ct state established accept
        {refuse_metadata}
        # A floating IP's replies aren't tracked, so they are recognized by their port and flags.
        ip saddr . meta l4proto . th sport @floating_ports tcp flags & (syn | ack) != syn \
            ip daddr != @nodes accept
        ip saddr @floating icmp type {{ echo-reply, destination-unreachable }} \
            ip daddr != @nodes accept
        # Limit connections per task, so that one task can't fill the conntrack table.
        ct state new add @counted {{ ip saddr ct count over {CONNECTIONS_MAX} }} drop
        ip saddr @sealed jump refused
        {refuse_schedulers}
        # Published ports are open even where the rest of a node isn't.
        meta l4proto . th dport @published accept
        {refuse_nodes}
    }}
"#
    )
}

/// Renders the chain for packets that the node itself sends.
fn output_chain(node: &Node<'_>) -> String {
    let NodeSpec { port: vxlan_port, resolver, .. } = node.spec;
    // VXLAN must never leave unencrypted, even while the routing rule that sends it through
    // WireGuard is missing.
    let drop_unencrypted = if node.spec.is_encrypted {
        format!("udp dport {vxlan_port} oifname != \"{WIREGUARD_LINK}\" drop")
    } else {
        String::new()
    };

    format!(
        r#"
    chain said {{
        type filter hook output priority filter; policy accept;
        {drop_unencrypted}
        # Tasks would apply a redirect for one connection via another node to their others too.
        oifname "{BRIDGE}" icmp type redirect drop
        # Don't reject DNS queries while the agent restarts, so that clients retry.
        oifname "{BRIDGE}" ip saddr {resolver} icmp type destination-unreachable drop
    }}
"#
    )
}
