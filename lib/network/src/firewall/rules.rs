//! Renders the firewall's nftables ruleset as text, without applying it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::Ipv4Addr;

use super::FirewallRules;
use crate::address::{HOST_END_PREFIX, Mac, host_end_name};
use crate::bridge::BRIDGE;
use crate::flows::{GATEWAY_MARK, GATEWAY_MARK_MASK, PublishedPort, Transport};
use crate::node::{NodeSpec, WIREGUARD_LINK};
use crate::service::backend_table;

/// Maximum number of external connections per task. By default, conntrack holds 262,144 entries in
/// total.
const CONNECTIONS_MAX: u32 = 32_768;

/// Per-task DNS limits: UDP queries per second, and concurrent TCP connections to the resolver.
const DNS_QUERIES_PER_SECOND_MAX: u32 = 2000;
const DNS_CONNECTIONS_MAX: u32 = 100;

/// Seed of the hash that maps clients to tasks for session affinity. The value is arbitrary.
const AFFINITY_HASH_SEED: u32 = 0xd7a9;

/// Where clouds serve a machine's credentials and user data: at link-local addresses (RFC 3927),
/// and in Alibaba Cloud, Azure and Oracle Cloud at these.
const METADATA_ADDRESSES: &str = "{ 169.254.0.0/16, 100.100.100.200, 168.63.129.16, 192.0.0.192 }";

/// Rules for IP fragments. Only the first fragment has a transport header to match on. TCP
/// fragments are dropped, because a split header would hide its flags from the rules.
const FRAGMENT_RULES: &str = "        meta l4proto tcp ip frag-off & 0x3fff != 0 drop
        ip frag-off & 0x1fff != 0 accept
";

/// The node settings on which the nftables ruleset depends.
pub(super) struct Node<'a> {
    pub(super) spec: &'a NodeSpec,
    /// Whether the node also forwards traffic that isn't Dray's.
    pub(super) is_router: bool,
}

/// Renders the complete ruleset for `nft -f`.
pub(super) fn render(node: &Node<'_>, rules: &FirewallRules) -> String {
    let emptied = ["bridge", "ip"]
        .map(|family| format!("table {family} dray {{ }}\ndelete table {family} dray\n"));
    [
        emptied.concat(),
        bridge(node, rules),
        floating_replies(node, rules),
        filter(node, rules),
        nat(node, rules),
        probes(node),
    ]
    .concat()
}

/// Returns the instances that are new in `wanted`, if their elements in the anti-spoofing sets are
/// all that the ruleset `applied` lacks.
pub(super) fn added_instances(
    applied: &FirewallRules,
    wanted: &FirewallRules,
) -> Option<BTreeMap<String, Ipv4Addr>> {
    let mut added = wanted.instances.clone();
    added.retain(|name, _| !applied.instances.contains_key(name));

    let needs_more = |task: &Ipv4Addr| {
        wanted.ingress_restricted.contains_key(task) || addresses_of(wanted, *task).count() > 1
    };
    if added.values().any(needs_more) {
        return None;
    }

    let mut updated = applied.clone();
    updated.instances.extend(added.clone());
    (updated == *wanted).then_some(added)
}

/// Renders the chains that make a UDP reply come from the floating IP to which a client in the
/// cluster sent its request. Without them, a server that is bound to the wildcard address would
/// answer from its task's address.
fn floating_replies(node: &Node<'_>, rules: &FirewallRules) -> String {
    // Maps each task's address to its floating IP, if that has UDP ports.
    let mut pairs = Vec::new();
    for (address, floating) in &rules.floating {
        if floating.ports.iter().any(|(transport, _)| *transport == Transport::Udp) {
            pairs.push(format!("{} : {address}", floating.task));
        }
    }

    if pairs.is_empty() {
        return String::new();
    }

    let pairs = pairs.join(", ");
    let range = node.spec.overlay.trunc();
    // `floating_requests` records each request in `asked`. `floating_replies` rewrites the source
    // of a reply that matches one. Only a datagram's first fragment has ports, so `fragmented`
    // remembers the datagram for its later fragments.
    format!(
        r#"
table bridge dray {{
    map floating_of {{ type ipv4_addr : ipv4_addr; elements = {{ {pairs} }} }}
    set asked {{
        type ether_addr . inet_service . ipv4_addr . inet_service
        flags dynamic,timeout; timeout 30s;
    }}
    set askers {{ type ipv4_addr; flags dynamic,timeout; timeout 30s; }}
    set fragmented {{ typeof ip saddr . ip daddr . ip id; flags dynamic,timeout; timeout 1s; }}

    chain floating_requests {{
        type filter hook output priority 10; policy accept;
        ip saddr != {range} accept
        ip daddr . meta l4proto . th dport != @floating_ports accept
        # One client must not fill the set.
        ether daddr . udp dport . ip saddr . udp sport != @asked \
            update @askers {{ ip saddr limit rate over 300/second burst 1000 packets }} accept
        update @asked {{ ether daddr . udp dport . ip saddr . udp sport }}
    }}

    chain floating_replies {{
        type filter hook prerouting priority -100; policy accept;
        ip protocol != udp accept
        ip frag-off & 0x1fff != 0 ip saddr . ip daddr . ip id @fragmented \
            ip saddr set ip saddr map @floating_of
        ip frag-off & 0x1fff != 0 accept
        ether saddr . udp sport . ip daddr . udp dport != @asked accept
        ip frag-off & 0x2000 != 0 update @fragmented {{ ip saddr . ip daddr . ip id }}
        ip saddr set ip saddr map @floating_of
    }}
}}
"#
    )
}

/// Renders the chains that catch the packets of [`crate::probe`] after all other firewalls.
fn probes(node: &Node<'_>) -> String {
    let source = node.spec.overlay.network();
    let chains = ["input", "forward"].map(|hook| {
        format!(
            r#"
    chain probe_{hook} {{
        type filter hook {hook} priority 1000; policy accept;
        ip saddr {source} iifname "{BRIDGE}" update @probed {{ ip daddr }} drop
    }}
"#
        )
    });

    format!(
        "table ip dray {{\n    set probed {{ type ipv4_addr; flags dynamic,timeout; timeout 3s; }}\
         {}}}\n",
        chains.concat()
    )
}

/// Returns a task's IP address, followed by its floating IP.
fn addresses_of(rules: &FirewallRules, task: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
    let floating = rules.floating.iter().filter(move |(_, floating)| floating.task == task);
    [task].into_iter().chain(floating.map(|(address, _)| *address))
}

fn floating_ports(rules: &FirewallRules) -> String {
    let ports = rules.floating.iter().flat_map(|(address, floating)| {
        floating
            .ports
            .iter()
            .map(move |(transport, port)| format!("{address} . {} . {port}", transport.name()))
    });
    set("floating_ports", "ipv4_addr . inet_proto . inet_service", ports)
}

/// Renders a chain for each distinct set of admitted clients, and the map from closed tasks to
/// their chains. So the tasks of an isolated namespace share one list of its addresses.
fn admitted(clients_by_task: &BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>>) -> String {
    let mut tasks_by_clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (task, clients) in clients_by_task.iter().filter(|(_, clients)| !clients.is_empty()) {
        tasks_by_clients.entry(clients).or_default().push(task);
    }

    let mut chains = String::new();
    let mut jumps = Vec::new();
    for (number, (clients, tasks)) in tasks_by_clients.into_iter().enumerate() {
        chains +=
            &format!("    chain admit_{number} {{ ip saddr {{ {} }} accept; }}\n", list(clients));
        jumps.extend(tasks.into_iter().map(|task| format!("{task} : jump admit_{number}")));
    }

    format!("{chains}    map admitted {{ type ipv4_addr : verdict;{} }}\n", elements(jumps))
}

/// Renders the nftables `bridge` table, which filters Ethernet frames between bridge ports.
fn bridge(node: &Node<'_>, rules: &FirewallRules) -> String {
    // The node's own MAC address. A frame that is addressed to it goes up to the node.
    let own = Mac::of(node.spec.overlay.addr());
    // The pairs of source MAC and IP address that a task may use. `owners` ties them to the
    // instance's veth. `senders` has no interface, because the node itself sends buffered frames.
    let sources_of = |task: Ipv4Addr| {
        addresses_of(rules, task).map(move |address| format!("{} . {address}", Mac::of(task)))
    };
    let owners = rules.instances.iter().flat_map(|(instance, task)| {
        sources_of(*task).map(move |sender| format!("\"{}\" . {sender}", host_end_name(instance)))
    });
    let owners = set("owners", "ifname . ether_addr . ipv4_addr", owners);

    let tasks: BTreeSet<Ipv4Addr> = rules.instances.values().copied().collect();
    let senders = set("senders", "ether_addr . ipv4_addr", tasks.into_iter().flat_map(sources_of));
    // A task is "closed" if it has an ingress policy.
    let closed = set(
        "closed",
        "ipv4_addr",
        rules.ingress_restricted.keys().flat_map(|task| addresses_of(rules, *task)),
    );

    let floating_ports = floating_ports(rules);
    let closed_links = rules
        .instances
        .iter()
        .filter(|(_, address)| rules.ingress_restricted.contains_key(address));
    let closed_links = closed_links.map(|(instance, _)| format!("\"{}\"", host_end_name(instance)));
    let closed_links = set("closed_links", "ifname", closed_links);

    let admitted = admitted(&rules.ingress_restricted);
    format!(
        r#"
table bridge dray {{
{owners}{senders}{closed}{closed_links}{admitted}{floating_ports}
    # Anti-spoofing: an instance may only send IPv4 and ARP, from its own MAC and IP address.
    chain sent {{
        type filter hook prerouting priority -300; policy accept;
        iifname != "{HOST_END_PREFIX}*" accept
        ether type ip iifname . ether saddr . ip saddr @owners accept
        ether type arp iifname . ether saddr . arp saddr ip @owners \
            iifname . arp saddr ether . arp saddr ip @owners accept
        drop
    }}

    # Ingress policy: only admitted clients may connect to closed tasks. Replies to their own UDP
    # requests arrive on high ports.
    # Denied packets are passed up to the node, which rejects them: not every kernel can reject in a
    # bridge table.
    chain arriving {{
        type filter hook prerouting priority -200; policy accept;
        ip daddr != @closed accept
        ip daddr vmap @admitted
{FRAGMENT_RULES}        ip daddr . meta l4proto . th dport @floating_ports accept
        tcp flags & (syn | ack) == syn ether daddr set {own} meta pkttype set host accept
        udp dport < 32768 ether daddr set {own} meta pkttype set host accept
        meta l4proto != {{ tcp, udp, icmp }} drop
    }}

    # Broadcast and multicast would bypass the address checks above.
    chain flooded {{
        type filter hook forward priority 0; policy accept;
        oifname @closed_links ether type ip meta pkttype {{ broadcast, multicast }} drop
    }}

    # After a migration the node sends an instance's buffered frames. The same checks apply to them.
    chain released {{
        type filter hook output priority 0; policy accept;
        ether saddr {own} accept
        ether type ip ether saddr . ip saddr != @senders drop
        ip daddr != @closed accept
        ip daddr vmap @admitted
{FRAGMENT_RULES}        ip daddr . meta l4proto . th dport @floating_ports accept
        tcp flags & (syn | ack) == syn drop
        udp dport < 32768 drop
    }}
}}
"#
    )
}

/// Renders the nftables filter chains for packets that the node receives, sends and forwards.
fn filter(node: &Node<'_>, rules: &FirewallRules) -> String {
    let nodes = set("nodes", "ipv4_addr", rules.nodes.keys());
    let gateways = set("gateways", "ipv4_addr", rules.nodes.values());
    // A task is "closed" if it has an ingress policy, and "sealed" if it may not connect to hosts
    // outside the cluster.
    let closed = set("closed", "ipv4_addr", rules.ingress_restricted.keys());
    let sealed = set(
        "sealed",
        "ipv4_addr",
        rules.egress_denied.iter().flat_map(|task| addresses_of(rules, *task)),
    );

    let floating = floating_chain(node, rules);
    let ports =
        rules.published.keys().map(|(transport, port)| format!("{} . {port}", transport.name()));
    let published = set("published", "inet_proto . inet_service", ports);
    let schedulers = rules.schedulers.iter().filter(|scheduler| scheduler.is_ipv4());
    let schedulers =
        schedulers.map(|scheduler| format!("{} . {}", scheduler.ip(), scheduler.port()));
    let schedulers = set("schedulers", "ipv4_addr . inet_service", schedulers);

    let received = input_chain(node, rules);
    let forwarded = forward_chain(node, rules);
    let NodeSpec { port, resolver, services, .. } = node.spec;
    // VXLAN must never leave unencrypted, even while the routing rule that sends it through
    // WireGuard is missing.
    let plain_text = if node.spec.is_encrypted {
        format!("udp dport {port} oifname != \"{WIREGUARD_LINK}\" drop")
    } else {
        String::new()
    };

    // The kernel limits a dynamic set to 65,535 elements. With an explicit `size`, it would
    // allocate all buckets at once and scan them every second.
    format!(
        r#"
table ip dray {{
{nodes}{gateways}{closed}{sealed}{published}{schedulers}{floating}
    set counted {{ type ipv4_addr; flags dynamic; }}
    set callers {{ type ipv4_addr; flags dynamic; }}
    set askers {{ type ipv4_addr; flags dynamic,timeout; timeout 10s; }}

    # Don't track VXLAN, so that no task connection can affect its routing, nor DNS, so that it
    # can't fill the conntrack table.
    chain untracked_in {{
        type filter hook prerouting priority raw; policy accept;
        iifname != "{BRIDGE}" udp dport {port} notrack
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
        udp dport {port} notrack
        oifname "{BRIDGE}" ip saddr {resolver} udp sport 53 notrack
    }}
{received}{forwarded}
    # Drop ICMP redirects for connections routed via another node: tasks would apply them to other
    # connections too.
    # Don't reject DNS queries while the agent restarts, so that clients retry.
    chain said {{
        type filter hook output priority filter; policy accept;
        {plain_text}
        oifname "{BRIDGE}" icmp type redirect drop
        oifname "{BRIDGE}" ip saddr {resolver} icmp type destination-unreachable drop
    }}
}}
"#
    )
}

/// Renders the chain for packets to floating IPs, and its sets. The set `detours` records the
/// floating IPs for which outside clients still send packets to this node, although the task is on
/// another.
fn floating_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let range = node.spec.overlay.trunc();
    let ports = floating_ports(rules);
    let all = set("floating", "ipv4_addr", rules.floating.keys());
    let is_local = |task: &Ipv4Addr| rules.instances.values().any(|local| local == task);
    let remote = rules.floating.iter().filter(|(_, floating)| !is_local(&floating.task));
    let remote = set("floating_elsewhere", "ipv4_addr", remote.map(|(address, _)| address));

    format!(
        r#"{all}{remote}{ports}
    set detours {{ type ipv4_addr; flags dynamic,timeout; timeout 2s; }}

    # A floating IP accepts connections only on its declared ports, and replies to its own.
    chain to_floating {{
        iifname != "{BRIDGE}" ip saddr {range} drop
        iifname != "{BRIDGE}" ip daddr @floating_elsewhere update @detours {{ ip daddr }}
        ip daddr . meta l4proto . th dport @floating_ports accept
        tcp flags & (syn | ack) == syn reject with tcp reset
        meta l4proto tcp accept
        meta l4proto udp ct state established accept
        icmp type {{ echo-request, echo-reply, destination-unreachable, time-exceeded }} accept
        drop
    }}

"#
    )
}

/// Renders the chain for packets to the node itself. A rule that doesn't apply is an empty string.
fn input_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let NodeSpec { port, resolver, overlay, .. } = node.spec;
    let range = overlay.trunc();
    // Until the nodes are known, VXLAN packets are accepted from any host.
    let unknown_hosts = if rules.nodes.is_empty() {
        String::new()
    } else {
        format!("udp dport {port} ip saddr != @nodes drop")
    };

    // If tasks may reach the node's own services, this rule accepts all that remains.
    let own = if rules.allow_node_access { "accept" } else { "" };
    let unencrypted = if node.spec.is_encrypted {
        format!("udp dport {port} iifname != \"{WIREGUARD_LINK}\" drop")
    } else {
        String::new()
    };

    format!(
        r#"
    # Tasks may use only the DNS resolver of their node. VXLAN packets are accepted only from nodes.
    chain received {{
        type filter hook input priority filter; policy accept;
        iifname "{BRIDGE}" udp dport {port} drop
        iifname != {{ "{BRIDGE}", "lo" }} ip daddr {range} drop
        {unknown_hosts}
        {unencrypted}
        iifname != "{BRIDGE}" accept
        ct state established,related accept
        icmp type echo-request accept
        ip saddr @gateways accept
        {own}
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

/// Renders the chain for packets that the node routes from or to tasks. A rule that doesn't apply
/// is an empty string.
fn forward_chain(node: &Node<'_>, rules: &FirewallRules) -> String {
    let port = node.spec.port;
    // The node's own probe packets come from the overlay's first address, which no task has.
    let probe = node.spec.overlay.network();
    // Traffic that doesn't involve the tasks' bridge is forwarded only if the machine is a router.
    let others = if node.is_router { "accept" } else { "drop" };
    let closed_metadata = if rules.allow_metadata {
        String::new()
    } else {
        format!("ip daddr {METADATA_ADDRESSES} jump refused")
    };

    let [closed_schedulers, closed_nodes] = if rules.allow_node_access {
        [""; 2]
    } else {
        ["ip daddr . tcp dport @schedulers reject with tcp reset", "ip daddr @nodes reject"]
    };

    format!(
        r#"
    chain refused {{
        meta l4proto tcp reject with tcp reset
        reject
    }}

    chain forwarded {{
        type filter hook forward priority filter; policy accept;
        iifname != "{BRIDGE}" oifname != "{BRIDGE}" {others}
        ip saddr {probe} iifname "{BRIDGE}" accept
        # Other nodes would mistake these packets for VXLAN traffic.
        iifname "{BRIDGE}" udp dport {port} drop
        ip daddr @floating goto to_floating
        # From outside, accept only replies and traffic to published ports.
        iifname != "{BRIDGE}" ct state established,related accept
        iifname != "{BRIDGE}" ct status dnat accept
        iifname != "{BRIDGE}" drop
        oifname "{BRIDGE}" ip daddr @closed ct status ! dnat meta l4proto tcp reject with tcp reset
        oifname "{BRIDGE}" ip daddr @closed ct status ! dnat reject
        oifname "{BRIDGE}" accept
        ct state established accept
        {closed_metadata}
        ip saddr . meta l4proto . th sport @floating_ports tcp flags & (syn | ack) != syn \
            ip daddr != @nodes accept
        ip saddr @floating icmp type {{ echo-reply, destination-unreachable }} \
            ip daddr != @nodes accept
        # Limit connections per task, so that one task can't fill the conntrack table.
        ct state new add @counted {{ ip saddr ct count over {CONNECTIONS_MAX} }} drop
        ip saddr @sealed jump refused
        {closed_schedulers}
        meta l4proto . th dport @published accept
        {closed_nodes}
    }}
"#
    )
}

/// Renders the nftables chains for NAT and for marking packets that are routed through another
/// node.
fn nat(node: &Node<'_>, rules: &FirewallRules) -> String {
    let range = node.spec.overlay.trunc();
    let resolver = node.spec.resolver;

    // The tasks in `here` see their external clients' real addresses. A task with a floating IP is
    // left out, because its UDP reply to a real address would come from the floating IP.
    let is_floating =
        |task: &&Ipv4Addr| rules.floating.values().any(|floating| floating.task == **task);
    let here = set("here", "ipv4_addr", rules.local_tasks.iter().filter(|task| !is_floating(task)));
    let dnat_rules: String =
        rules.published.iter().map(|(from, to)| dnat_rule(*from, to)).collect();

    format!(
        r#"
table ip dray {{
{here}
    # Connections that were opened on another node are routed via that node.
    chain led_back {{
        type filter hook prerouting priority mangle; policy accept;
        iifname "{BRIDGE}" ct mark & {GATEWAY_MARK_MASK:#x} == {GATEWAY_MARK:#x} \
            meta mark set ct mark
    }}

    chain entering {{
        type nat hook prerouting priority dstnat; policy accept;
        fib daddr type local ip daddr != {resolver} jump ports
    }}

    chain entering_from_here {{
        type nat hook output priority -100; policy accept;
        fib daddr type local ip daddr != {{ 127.0.0.0/8, {resolver} }} jump ports
    }}

    chain ports {{
{dnat_rules}    }}

    # A task sees an external client's real address only if replies return through this node anyway.
    chain leaving {{
        type nat hook postrouting priority srcnat; policy accept;
        oifname "{BRIDGE}" ct status dnat ip saddr {range} masquerade
        oifname "{BRIDGE}" ct status dnat ip saddr @floating masquerade
        oifname "{BRIDGE}" ct status dnat fib saddr type local masquerade
        oifname "{BRIDGE}" ct status dnat ip daddr != @here masquerade
        oifname != "{BRIDGE}" ip saddr {range} masquerade
    }}
}}
"#
    )
}

/// Renders a named nftables set.
fn set(name: &str, kind: &str, members: impl IntoIterator<Item = impl Display>) -> String {
    format!("    set {name} {{ type {kind};{} }}\n", elements(members))
}

/// Renders the contents of a set or a map. nftables refuses an empty list.
fn elements(members: impl IntoIterator<Item = impl Display>) -> String {
    let list = list(members);
    if list.is_empty() { list } else { format!(" elements = {{ {list} }};") }
}

fn list(members: impl IntoIterator<Item = impl Display>) -> String {
    members.into_iter().map(|member| member.to_string()).collect::<Vec<_>>().join(", ")
}

/// Renders the DNAT rule that forwards a published port to its tasks.
fn dnat_rule((transport, port): (Transport, u16), published: &PublishedPort) -> String {
    let transport = transport.name();
    let task_port = published.port;
    let destination = match published.backends.tasks.as_slice() {
        // Without a DNAT rule, the node itself refuses the connection.
        [] => return String::new(),
        [only] => format!("{only}:{task_port}"),
        _ => {
            let backends = backend_table(&published.backends);
            let count = backends.len();
            let selector = if published.backends.sticky {
                // The fixed seed gives the same mapping on all nodes and after every reload.
                format!("jhash ip saddr mod {count} seed {AFFINITY_HASH_SEED:#x}")
            } else {
                format!("numgen random mod {count}")
            };

            let numbered = backends
                .iter()
                .enumerate()
                .map(|(number, to)| format!("{number} : {to} . {task_port}"));
            format!("{selector} map {{ {} }}", numbered.collect::<Vec<_>>().join(", "))
        }
    };

    format!("        {transport} dport {port} dnat to {destination}\n")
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
