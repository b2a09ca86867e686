//! Computes the firewall rules, service table, MTU and WireGuard peers from the node's assignment
//! (desired state) and the workload catalog. Does no I/O.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::catalog::{self, Catalog};
use dray_model::migration::Side;
use dray_model::peer::Peer;
use dray_model::spec::{Egress, Port, Protocol, SessionAffinity};
use dray_network::{FirewallRules, FloatingIpRules, MTU_MIN, PublishedPort, Service, Transport};

/// What the node's admin has decided.
#[derive(Default)]
pub(super) struct HostPolicy {
    pub(super) allow_node_access: bool,
    pub(super) allow_metadata: bool,
    /// Ports that aren't published, whatever the catalog says.
    pub(super) reserved_ports: BTreeSet<(Transport, u16)>,
}

/// Maps each service IP to its ready backend tasks.
pub(super) fn services(catalog: &Catalog) -> BTreeMap<Ipv4Addr, Service> {
    let service = |service: &catalog::Service| {
        let sticky = service.session_affinity == SessionAffinity::ClientIp;
        Some((service.address?, Service { tasks: service.ready().collect(), sticky }))
    };
    catalog.services.values().filter_map(service).collect()
}

/// The cluster-wide overlay MTU in bytes: the smallest that any node supports. `None` if not known
/// yet.
pub(super) fn mtu(catalog: &Catalog) -> Option<u32> {
    catalog.nodes.values().map(|node| node.mtu).filter(|mtu| *mtu >= MTU_MIN).min()
}

/// The WireGuard public keys of the other nodes that use encryption, by underlay address.
pub(super) fn keys(catalog: &Catalog, own: Ipv4Addr) -> BTreeMap<Ipv4Addr, String> {
    let others = catalog
        .nodes
        .iter()
        .filter(|(underlay, node)| **underlay != own && is_key(&node.public_key));
    others.map(|(underlay, node)| (*underlay, node.public_key.clone())).collect()
}

/// Whether `text` is a valid WireGuard key: 32 bytes in base64. One invalid key would make `wg`
/// reject all the others.
fn is_key(text: &str) -> bool {
    let is_digit = |byte: u8| byte.is_ascii_alphanumeric() || b"+/".contains(&byte);
    // The last two bits of the last digit must be zero.
    let digits = text
        .strip_suffix('=')
        .filter(|digits| digits.ends_with(|last| "AEIMQUYcgkosw048".contains(last)));
    digits.is_some_and(|digits| digits.len() == 43 && digits.bytes().all(is_digit))
}

/// Computes the node's firewall rules.
pub(super) fn rules(
    assignment: &Assignment,
    catalog: &Catalog,
    host: &HostPolicy,
) -> FirewallRules {
    // Treat migrating tasks as remote, so that a new connection works on whichever node the task
    // ends up.
    let migrating: BTreeSet<Ipv4Addr> =
        assignment.migrations.values().map(|migration| migration.task.ip).collect();
    let local_tasks: BTreeSet<Ipv4Addr> = assignment
        .tasks
        .values()
        .map(|task| task.ip)
        .filter(|ip| !migrating.contains(ip))
        .collect();

    let published: BTreeMap<_, _> = catalog
        .services
        .values()
        .flat_map(|service| published(service, &local_tasks))
        .filter(|(port, _)| !host.reserved_ports.contains(port))
        .collect();

    // The firewall needs to know only those local tasks that have external clients: the backends of
    // published ports. Leaving out the others means that fewer changes reload it.
    let backends: BTreeSet<Ipv4Addr> =
        published.values().flat_map(|port| &port.ready).copied().collect();
    let local_backends = local_tasks.intersection(&backends).copied().collect();

    let tasks: Vec<&TaskAssignment> = assignment.owned_and_incoming().collect();
    let without_egress =
        tasks.iter().filter(|task| task.network.egress == Egress::None).map(|task| task.ip);

    FirewallRules {
        published,
        refuses_connections: assignment.refuses_connections,
        local_tasks: local_backends,
        instances: tasks.iter().map(|task| (task.instance().to_string(), task.ip)).collect(),
        ingress_restricted: ingress_restricted(&tasks, catalog),
        egress_denied: without_egress.collect(),
        nodes: catalog.nodes.iter().map(|(underlay, node)| (*underlay, node.ip)).collect(),
        schedulers: assignment.schedulers.clone(),
        allow_node_access: host.allow_node_access,
        allow_metadata: host.allow_metadata,
        floating: floating(&tasks, catalog),
    }
}

/// Returns the addresses of the tasks that have just migrated away. Their instances here are frozen
/// and isolated.
pub(super) fn migrated_away(assignment: &Assignment) -> impl Iterator<Item = Ipv4Addr> {
    let outgoing =
        assignment.migrations.values().filter(|migration| migration.side == Side::Source);
    outgoing
        .filter(|migration| !assignment.tasks.contains_key(&migration.task.task))
        .map(|migration| migration.task.ip)
}

/// Whether the only change is that the instances with the addresses `gone` have left.
pub(super) fn only_removes(
    applied: &FirewallRules,
    wanted: &FirewallRules,
    gone: &BTreeSet<Ipv4Addr>,
) -> bool {
    let mut rest = applied.clone();
    rest.instances.retain(|name, ip| wanted.instances.contains_key(name) || !gone.contains(ip));
    wanted.floating.is_empty() && rest == *wanted
}

/// The floating IPs of all tasks. For a local task, the assignment may be ahead of the catalog.
fn floating(local: &[&TaskAssignment], catalog: &Catalog) -> BTreeMap<Ipv4Addr, FloatingIpRules> {
    let rules = |task, ports: Vec<&Port>| FloatingIpRules {
        task,
        ports: ports.into_iter().map(|port| (transport(port), port.port)).collect(),
    };
    let known = catalog
        .floating_ips()
        .map(|(address, task, ports)| (address, rules(task, ports.iter().collect())));

    let local = local.iter().filter_map(|task| {
        Some((task.floating_ip?.address, rules(task.ip, task.template.ports().collect())))
    });
    known.chain(local).collect()
}

fn transport(port: &Port) -> Transport {
    match port.protocol {
        Protocol::Tcp => Transport::Tcp,
        Protocol::Udp => Transport::Udp,
    }
}

/// The source addresses allowed to connect to each task that restricts them.
fn ingress_restricted(
    tasks: &[&TaskAssignment],
    catalog: &Catalog,
) -> BTreeMap<Ipv4Addr, BTreeSet<Ipv4Addr>> {
    let mut restricted = BTreeMap::new();
    let by_namespace = LazyCell::new(|| addresses_by_namespace(catalog));

    for task in tasks {
        if let Some(peers) = &task.network.allow_from {
            restricted.insert(task.ip, allowed_sources(task, peers, catalog, &by_namespace));
        }
    }
    restricted
}

fn addresses_by_namespace(catalog: &Catalog) -> BTreeMap<&str, Vec<Ipv4Addr>> {
    let mut addresses: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (name, service) in &catalog.services {
        addresses
            .entry(name.namespace())
            .or_default()
            .extend(service.tasks.values().map(|task| task.ip));
    }
    addresses
}

/// Returns the IP addresses that may connect to a task whose `allowFrom` lists `peers`.
fn allowed_sources(
    task: &TaskAssignment,
    peers: &BTreeSet<Peer>,
    catalog: &Catalog,
    by_namespace: &BTreeMap<&str, Vec<Ipv4Addr>>,
) -> BTreeSet<Ipv4Addr> {
    let mut admitted = BTreeSet::new();
    for peer in peers {
        if let Peer::Namespace(name) = peer {
            admitted.extend(by_namespace.get(name.as_str()).into_iter().flatten());
        } else if let Some(service) =
            peer.workload(&task.task.workload).and_then(|name| catalog.services.get(&name))
        {
            admitted.extend(service.tasks.values().map(|task| task.ip));
        }
    }

    // Traffic from a published port has a node's source address, unless the task runs on the node
    // that was dialed.
    let is_published = task.template.ports().any(|port| port.publish.is_some());
    if is_published || peers.contains(&Peer::Nodes) {
        admitted.extend(catalog.nodes.values().map(|node| node.ip));
    }
    admitted
}

/// The backends of a service's published ports. Local tasks are preferred, because they see the
/// client's real address. With session affinity, all nodes use the same set of backends.
fn published(
    service: &catalog::Service,
    here: &BTreeSet<Ipv4Addr>,
) -> impl Iterator<Item = ((Transport, u16), PublishedPort)> {
    let ready: BTreeSet<Ipv4Addr> = service.ready().collect();
    let near: BTreeSet<Ipv4Addr> = ready.intersection(here).copied().collect();
    let sticky = service.session_affinity == SessionAffinity::ClientIp;
    let tasks = if sticky || near.is_empty() { &ready } else { &near };
    let to = Service { tasks: tasks.iter().copied().collect(), sticky };

    service.ports.iter().filter_map(move |port| {
        Some((
            (transport(port), port.publish?),
            PublishedPort { backends: to.clone(), port: port.port, ready: ready.clone() },
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_must_be_canonical_base64_of_32_bytes() {
        let is_key = |digits: usize, end: &str| is_key(&("b".repeat(digits) + end));
        assert!(is_key(42, "A=") && is_key(41, "/8="));
        assert!(!(is_key(42, "B=") || is_key(42, "AA") || is_key(43, "A=") || is_key(41, "\nA=")));
    }

    #[test]
    fn reserved_port_is_not_published() {
        let port = |number| Port {
            name: String::new(),
            port: number,
            protocol: Protocol::Tcp,
            publish: Some(number),
        };
        let service = catalog::Service { ports: vec![port(22), port(8080)], ..Default::default() };
        let catalog =
            Catalog { services: [("web".parse().unwrap(), service)].into(), ..Default::default() };
        let host =
            HostPolicy { reserved_ports: [(Transport::Tcp, 22)].into(), ..Default::default() };

        let published = rules(&Assignment::default(), &catalog, &host).published;
        assert_eq!(Vec::from_iter(published.into_keys()), [(Transport::Tcp, 8080)]);
    }
}
