//! Renders the firewall's nftables ruleset as text, without applying it. [`bridge`] has the rules
//! for frames between tasks, [`udp`] those for UDP replies, [`filter`] those for packets that the
//! node handles, and this file NAT.

mod bridge;
mod filter;
mod udp;

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::Ipv4Addr;

use super::{FILTERED_MARK, FirewallRules};
use crate::bridge::BRIDGE;
use crate::flows::{GATEWAY_MARK, GATEWAY_MARK_MASK, PublishedPort, Transport};
use crate::node::NodeSpec;
use crate::service::backend_table;

/// Seed of the hash that maps clients to tasks for session affinity. The value is arbitrary.
const AFFINITY_HASH_SEED: u32 = 0xd7a9;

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
        bridge::table(node, rules),
        bridge::floating_replies(node, rules),
        udp::table(),
        filter::table(node, rules),
        nat(node, rules),
        probes(node),
        keepalive_resets(node),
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

/// Renders the chain that catches the resets with which tasks answer this node's keepalives. It
/// runs before conntrack, so that a keepalive never ends a connection.
fn keepalive_resets(node: &Node<'_>) -> String {
    let sequence = u32::from(node.spec.overlay.addr());
    format!(
        r#"
table ip dray {{
    set resets {{
        type ipv4_addr . inet_service . ipv4_addr . inet_service
        flags dynamic,timeout; timeout 3s;
    }}

    chain keepalive_answers {{
        type filter hook prerouting priority raw; policy accept;
        iifname "{BRIDGE}" tcp flags & rst == rst tcp sequence {sequence} \
            update @resets {{ ip saddr . tcp sport . ip daddr . tcp dport }} drop
    }}
}}
"#
    )
}

/// Returns a task's IP address, followed by its floating IP.
fn addresses_of(rules: &FirewallRules, task: Ipv4Addr) -> impl Iterator<Item = Ipv4Addr> {
    let floating = rules.floating.iter().filter(move |(_, floating)| floating.task == task);
    [task].into_iter().chain(floating.map(|(address, _)| *address))
}

/// Renders the set of the declared ports of all floating IPs.
fn floating_ports_set(rules: &FirewallRules) -> String {
    let ports = rules.floating.iter().flat_map(|(address, floating)| {
        floating
            .ports
            .iter()
            .map(move |(transport, port)| format!("{address} . {} . {port}", transport.name()))
    });
    set("floating_ports", "ipv4_addr . inet_proto . inet_service", ports)
}

/// Renders the nftables chains for NAT and for marking packets that are routed through another
/// node.
fn nat(node: &Node<'_>, rules: &FirewallRules) -> String {
    let overlay_range = node.spec.overlay.trunc();
    let resolver = node.spec.resolver;

    // The tasks in `here` see their external clients' real addresses. A task with a floating IP is
    // left out, because its UDP reply to a real address would come from the floating IP.
    let mut unmasqueraded = rules.local_tasks.clone();
    for floating in rules.floating.values() {
        unmasqueraded.remove(&floating.task);
    }
    let here = set("here", "ipv4_addr", unmasqueraded);

    let dnat_rules: String = rules
        .published
        .iter()
        .map(|(&(transport, port), published)| dnat_rule(transport, port, published))
        .collect();
    let refuse_new = if rules.refuses_connections { refusal_rule() } else { String::new() };

    format!(
        r#"
table ip dray {{
{here}
    # Connections that were opened on another node, before a migration, are routed via that node.
    # Their conntrack mark names it. Routing rules see only a packet's mark, so it is copied there.
    chain led_back {{
        type filter hook prerouting priority mangle; policy accept;
        iifname "{BRIDGE}" ct mark & {GATEWAY_MARK_MASK:#x} == {GATEWAY_MARK:#x} \
            meta mark set ct mark
    }}

    # Published ports, for packets from elsewhere and from this node's own processes.
    chain entering {{
        type nat hook prerouting priority dstnat; policy accept;
        {refuse_new}
        fib daddr type local ip daddr != {resolver} jump ports
    }}

    chain entering_from_here {{
        type nat hook output priority -100; policy accept;
        fib daddr type local ip daddr != {{ 127.0.0.0/8, {resolver} }} jump ports
    }}

    chain ports {{
{dnat_rules}    }}

    # A client of a published port is masqueraded, so that replies return through this node. Only an
    # external client of a task in `here` keeps its address, because those replies do so anyway.
    chain leaving {{
        type nat hook postrouting priority srcnat; policy accept;
        oifname "{BRIDGE}" ct status dnat ip saddr {overlay_range} masquerade
        oifname "{BRIDGE}" ct status dnat ip saddr @floating masquerade
        oifname "{BRIDGE}" ct status dnat fib saddr type local masquerade
        oifname "{BRIDGE}" ct status dnat ip daddr != @here masquerade
        # Connections from tasks to the outside.
        oifname != "{BRIDGE}" ip saddr {overlay_range} masquerade
    }}

    # This comes last, because other firewalls use the mark too.
    chain filtered {{
        type filter hook postrouting priority 1000; policy accept;
        oifname "{BRIDGE}" meta mark set {FILTERED_MARK:#x}
    }}
}}
"#
    )
}

/// Renders the rule that refuses connections to published ports. A NAT chain sees only the first
/// packet of a connection, so open ones are unaffected. The node's own tasks are exempt, because
/// they go down with it.
fn refusal_rule() -> String {
    format!(
        "iifname != \"{BRIDGE}\" fib daddr type local meta l4proto . th dport @published \
         jump refused"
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
fn dnat_rule(transport: Transport, port: u16, published: &PublishedPort) -> String {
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

            // The selector yields an index into this map of destinations.
            let destinations = backends
                .iter()
                .enumerate()
                .map(|(index, task)| format!("{index} : {task} . {task_port}"));
            format!("{selector} map {{ {} }}", list(destinations))
        }
    };

    format!("        {transport} dport {port} dnat to {destination}\n")
}
