//! Resolves cluster DNS names from the catalog of workloads and their tasks. Does no I/O.

use std::fmt::Display;
use std::net::Ipv4Addr;

use dray_model::catalog::{CLUSTER_DOMAIN, Service};
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::ingress;
use dray_model::namespace::{self, absolute, explicit, qualify};
use dray_model::spec::Protocol;
use hickory_proto::rr::rdata::{A, PTR, SRV};
use hickory_proto::rr::{Name, RData, RecordType};
use ipnet::Ipv4Net;

use super::view::View;

/// TTL of cluster DNS records in seconds. A cached list of ready tasks would outlive their
/// deregistration, and the server is on the client's own node.
const TTL_S: u32 = 0;

/// What the ingress gets instead of an empty list of ready tasks. A connection to this address
/// fails at once, and Caddy tries again.
///
/// Caddy takes an empty answer for a failure of DNS, and falls back to the service IP. It may have
/// idle connections to that, which still lead to a stopping task.
const NO_READY_TASK: Ipv4Addr = Ipv4Addr::BROADCAST;

/// The cluster's address ranges for task IPs and service IPs.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterRanges {
    pub(super) tasks: Ipv4Net,
    pub(super) services: Ipv4Net,
}

/// The result of resolving a DNS name against the catalog of workloads and their tasks.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Answer {
    /// The name exists. The list is empty if it has no record of the queried type.
    Records(Vec<(u32, RData)>),
    /// The name doesn't exist.
    NxDomain,
    /// The name is not a cluster name, so the query goes to the upstream resolvers.
    Forward,
}

/// What a name asks of a workload.
#[derive(Clone, Copy)]
enum Subject<'a> {
    /// `shop`
    Workload,
    /// `shop-0`
    Task(u32),
    /// `tasks.shop`
    ReadyTasks,
    /// `_http._tcp.shop`
    Port { name: &'a str, protocol: &'a str },
}

/// A present or lately deleted workload, and what a name asks of it.
struct Match<'a> {
    workload: &'a WorkloadName,
    service: &'a Service,
    subject: Subject<'a>,
}

/// Resolves a DNS query against the catalog of workloads and their tasks. `name` is fully
/// qualified, with a trailing dot. A workload or task without a namespace is in the client's, or
/// below the cluster's domain in the default one.
pub(super) fn answer(
    view: View<'_>,
    ranges: &ClusterRanges,
    name: &str,
    kind: RecordType,
) -> Answer {
    let name = name.trim_end_matches('.');
    if let Some(full_name) = strip_cluster_domain(name) {
        let found = find(view, full_name, namespace::DEFAULT);
        return found.map_or(Answer::NxDomain, |found| answer_match(view, &found, kind));
    }

    match name.split('.').collect::<Vec<_>>().as_slice() {
        // RFC 6761: `localhost` names always resolve to the loopback address.
        [.., "localhost"] => records(vec![Ipv4Addr::LOCALHOST], kind),
        [d, c, b, a, "in-addr", "arpa"] => match format!("{a}.{b}.{c}.{d}").parse() {
            Ok(address) => reverse_lookup(view, ranges, address, kind),
            Err(_) => Answer::Forward,
        },
        _ => match find(view, name, view.namespace()) {
            Some(found) if is_meant(view, &found) => answer_match(view, &found, kind),
            Some(_) | None => Answer::Forward,
        },
    }
}

/// Resolves a name in the querying task's `hostAliases`. `target` is what the alias points to: an
/// IP address, workload or task.
///
/// Applications from Compose files bind to their own name, so an alias for the task's own workload
/// resolves to the task itself. The result never depends on readiness, because applications cache
/// an address for as long as they run.
pub(super) fn answer_alias(
    view: View<'_>,
    client: Ipv4Addr,
    target: &str,
    kind: RecordType,
) -> Answer {
    if let Ok(address) = target.parse() {
        return records(vec![address], kind);
    }

    match find_host(view, &qualify(target, view.namespace())) {
        Some(Match { service, subject: Subject::Workload, .. })
            if service.tasks.values().any(|task| task.ip == client) =>
        {
            records(vec![client], kind)
        }
        Some(found) => answer_match(view, &found, kind),
        None => Answer::NxDomain,
    }
}

/// Returns what precedes the cluster's domain, if the name is below that.
fn strip_cluster_domain(name: &str) -> Option<&str> {
    name.strip_suffix(CLUSTER_DOMAIN)?.strip_suffix('.')
}

/// Finds the workload that a name is about. A name without a namespace is in `namespace`.
fn find<'a>(view: View<'a>, name: &'a str, namespace: &str) -> Option<Match<'a>> {
    let of_workload = |workload: &str, subject| {
        let (workload, service) = view.service(&qualify(workload, namespace))?;
        Some(Match { workload, service, subject })
    };

    if let Some((port, rest)) = name.split_once('.')
        && let Some((protocol @ ("_tcp" | "_udp"), workload)) = rest.split_once('.')
    {
        return of_workload(workload, Subject::Port { name: port, protocol });
    }

    let ready_tasks =
        name.strip_prefix("tasks.").and_then(|workload| of_workload(workload, Subject::ReadyTasks));
    prefer_present(ready_tasks, find_host(view, &qualify(name, namespace)))
}

/// Finds a workload, or else the workload of a task, by its full name.
fn find_host<'a>(view: View<'a>, name: &str) -> Option<Match<'a>> {
    let as_workload = view.service(name).map(|(workload, service)| Match {
        workload,
        service,
        subject: Subject::Workload,
    });
    let as_task = name.parse().ok().and_then(|task: TaskId| {
        let (workload, service) = view.service(task.workload.as_str())?;
        Some(Match { workload, service, subject: Subject::Task(task.slot) })
    });
    prefer_present(as_workload, as_task)
}

/// Chooses between two readings of a name. A deleted workload hides no present one.
fn prefer_present<'a>(first: Option<Match<'a>>, second: Option<Match<'a>>) -> Option<Match<'a>> {
    first.into_iter().chain(second).min_by_key(|found| found.service.reserved_until_ms.is_some())
}

/// Whether the client means the workload, and not a public host of the same name. The ingress looks
/// up the ready tasks of every workload that has a route.
fn is_meant(view: View<'_>, found: &Match<'_>) -> bool {
    let is_for_ingress =
        view.namespace() == ingress::NAMESPACE && matches!(found.subject, Subject::ReadyTasks);
    is_for_ingress || view.sees(found.workload, found.service)
}

fn answer_match(view: View<'_>, found: &Match<'_>, kind: RecordType) -> Answer {
    let service = found.service;
    if service.reserved_until_ms.is_some() {
        return Answer::NxDomain;
    }

    let ready: Vec<Ipv4Addr> = service.ready().collect();
    match found.subject {
        // A job has no service IP, so use the IPs of its ready tasks.
        Subject::Workload => records(service.address.map_or(ready, |address| vec![address]), kind),
        Subject::Task(slot) => match service.tasks.get(&slot) {
            Some(task) => records(vec![task.ip], kind),
            None => Answer::NxDomain,
        },
        Subject::ReadyTasks if ready.is_empty() && view.namespace() == ingress::NAMESPACE => {
            records(vec![NO_READY_TASK], kind)
        }
        Subject::ReadyTasks => records(ready, kind),
        Subject::Port { name, protocol } => srv_records(view, found, name, protocol, kind),
    }
}

fn records(addresses: Vec<Ipv4Addr>, kind: RecordType) -> Answer {
    of_type(addresses.into_iter().map(|address| RData::A(A(address))), kind)
}

/// Answers a query for an existing name with those of its records that have the queried type.
fn of_type(records: impl IntoIterator<Item = RData>, kind: RecordType) -> Answer {
    let wanted =
        records.into_iter().filter(|data| kind == RecordType::ANY || kind == data.record_type());
    Answer::Records(wanted.map(|data| (TTL_S, data)).collect())
}

/// SRV records for a workload's named port, one per ready task.
fn srv_records(
    view: View<'_>,
    &Match { workload, service, .. }: &Match<'_>,
    name: &str,
    protocol: &str,
    kind: RecordType,
) -> Answer {
    let protocol = if protocol == "_tcp" { Protocol::Tcp } else { Protocol::Udp };
    let mut ports = service.ports.iter();
    let port =
        ports.find(|port| name.strip_prefix('_') == Some(&port.name) && port.protocol == protocol);
    let Some(port) = port else { return Answer::NxDomain };

    let ready = service.tasks.iter().filter(|(_, task)| task.ready);
    let is_seen = view.sees(workload, service);
    let targets = ready.filter_map(|(slot, _)| spelled(view, task(workload, *slot), is_seen));
    of_type(targets.map(|target| RData::SRV(SRV::new(0, 1, port.port, target))), kind)
}

fn task(workload: &WorkloadName, slot: u32) -> TaskId {
    TaskId { workload: workload.clone(), slot }
}

/// Spells a full name for a client, which would take `db` for a workload of its own namespace, and
/// a name that it doesn't see for a public one.
fn spelled(view: View<'_>, name: impl Display, is_seen: bool) -> Option<Name> {
    let text = if is_seen {
        format!("{}.", absolute(&name.to_string(), view.namespace()))
    } else {
        format!("{}.{CLUSTER_DOMAIN}.", explicit(&name))
    };
    Name::from_ascii(text).ok()
}

/// Reverse (PTR) lookup. Cluster addresses are never forwarded, because upstream resolvers don't
/// know them and may be slow to fail.
fn reverse_lookup(
    view: View<'_>,
    ranges: &ClusterRanges,
    address: Ipv4Addr,
    kind: RecordType,
) -> Answer {
    if !ranges.tasks.contains(&address) && !ranges.services.contains(&address) {
        return Answer::Forward;
    }

    let Some(name) = name_of(view, address) else { return Answer::NxDomain };
    of_type([RData::PTR(PTR(name))], kind)
}

/// Finds the task or the workload that has an address, and spells its name for the client.
fn name_of(view: View<'_>, address: Ipv4Addr) -> Option<Name> {
    for (workload, service) in &view.catalog.services {
        if let Some((slot, _)) = service.tasks.iter().find(|(_, task)| task.ip == address) {
            return spelled(view, task(workload, *slot), view.sees(workload, service));
        }
        if service.address == Some(address) {
            return spelled(view, workload, view.sees(workload, service));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use dray_model::catalog::{Catalog, ServiceTask};
    use dray_model::spec::{NetworkPolicy, Port};

    use super::*;

    const NOW_MS: u64 = 1000;

    fn catalog() -> Catalog {
        let member = |last, ready| ServiceTask {
            ip: Ipv4Addr::new(10, 88, 0, last),
            ready,
            gone: false,
            stop_index: 0,
            floating_ip: None,
        };

        let shop = Service {
            address: Some(Ipv4Addr::new(10, 89, 0, 2)),
            tasks: [(0, member(5, true)), (1, member(6, false)), (2, member(7, true))].into(),
            ports: vec![Port {
                name: "http".into(),
                port: 8080,
                protocol: Protocol::Tcp,
                publish: None,
            }],
            ..Service::default()
        };

        let job = Service { tasks: [(0, member(9, true))].into(), ..Service::default() };
        let deleted =
            |until_ms| Service { reserved_until_ms: Some(until_ms), ..Service::default() };
        let admitting = |peers: &[&str], service| Service {
            dns_clients: Some(peers.iter().map(|peer| peer.parse().unwrap()).collect()),
            ..service
        };
        let app = Service {
            address: Some(Ipv4Addr::new(10, 89, 0, 4)),
            tasks: [(0, member(11, true))].into(),
            ..shop.clone()
        };

        let services = [
            ("web.app", admitting(&["namespace/friends"], app)),
            ("db.app", admitting(&["client.former"], deleted(NOW_MS + 1))),
            ("old.app", admitting(&["client.expired"], deleted(NOW_MS))),
            ("db.blog", deleted(NOW_MS + 1)),
            ("old.blog", deleted(NOW_MS)),
            ("shop-2", deleted(NOW_MS + 1)),
            ("shop", shop.clone()),
            ("backup", job),
            ("unready", Service { tasks: [(0, member(10, false))].into(), ..Service::default() }),
            (
                "shop.blog",
                Service {
                    address: Some(Ipv4Addr::new(10, 89, 0, 3)),
                    tasks: [(0, member(8, true))].into(),
                    ..shop
                },
            ),
        ];
        let services = services.into_iter().map(|(name, service)| (name.parse().unwrap(), service));
        Catalog { services: services.collect(), ..Catalog::default() }
    }

    /// Resolves a name against the test catalog and formats the result.
    fn query(own: &str, name: &str, kind: RecordType) -> String {
        query_with(&NetworkPolicy::default(), own, name, kind)
    }

    fn query_with(policy: &NetworkPolicy, own: &str, name: &str, kind: RecordType) -> String {
        let workload = qualify("client", own).parse().unwrap();
        let view = View { catalog: &catalog(), client: Some((&workload, policy)), now_ms: NOW_MS };
        let ranges = ClusterRanges {
            tasks: "10.88.0.0/16".parse().unwrap(),
            services: "10.89.0.0/16".parse().unwrap(),
        };
        match answer(view, &ranges, name, kind) {
            Answer::Records(records) => {
                records.iter().map(|(_, data)| data.to_string()).collect::<Vec<_>>().join(", ")
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn resolves_host_aliases() {
        let mut catalog = catalog();
        let mut starting = catalog.services[&"shop".parse::<WorkloadName>().unwrap()].clone();
        starting.tasks.retain(|_, task| !task.ready);
        catalog.services.insert("starting".parse().unwrap(), starting);

        let ask = |client, meaning| {
            let view = View { catalog: &catalog, client: None, now_ms: NOW_MS };
            answer_alias(view, Ipv4Addr::new(10, 88, 0, client), meaning, RecordType::A)
        };

        for (client, meaning, wanted) in [
            (9, "shop", "10.89.0.2"),
            (6, "shop", "10.88.0.6"),
            (9, "starting", "10.89.0.2"),
            (9, "shop-2", "10.88.0.7"),
            (9, "192.0.2.1", "192.0.2.1"),
        ] {
            assert_eq!(
                ask(client, meaning),
                records(vec![wanted.parse().unwrap()], RecordType::A),
                "{meaning}"
            );
        }

        assert_eq!(ask(9, "gone"), Answer::NxDomain);
    }

    #[test]
    fn resolves_cluster_names() {
        for (name, kind, wanted) in [
            ("shop.", RecordType::A, "10.89.0.2"),
            ("shop.", RecordType::AAAA, ""),
            ("shop-0.", RecordType::A, "10.88.0.5"),
            ("shop-1.", RecordType::A, "10.88.0.6"),
            ("shop-9.", RecordType::A, "NxDomain"),
            ("tasks.shop.", RecordType::A, "10.88.0.5, 10.88.0.7"),
            ("backup.", RecordType::A, "10.88.0.9"),
            ("_http._tcp.shop.", RecordType::SRV, "0 1 8080 shop-0., 0 1 8080 shop-2."),
            ("_smtp._tcp.shop.", RecordType::SRV, "NxDomain"),
            ("5.0.88.10.in-addr.arpa.", RecordType::PTR, "shop-0."),
            ("2.0.89.10.in-addr.arpa.", RecordType::PTR, "shop."),
            ("99.0.88.10.in-addr.arpa.", RecordType::PTR, "NxDomain"),
            ("8.8.8.8.in-addr.arpa.", RecordType::PTR, "Forward"),
            ("www.example.com.", RecordType::A, "Forward"),
            (".", RecordType::NS, "Forward"),
            ("shop.localhost.", RecordType::A, "127.0.0.1"),
        ] {
            assert_eq!(query("default", name, kind), wanted, "{name} {kind}");
        }
    }

    #[test]
    fn cluster_names_are_never_forwarded() {
        for (own, name, wanted) in [
            ("blog", "shop.blog.dray.internal.", "10.89.0.3"),
            ("blog", "shop.dray.internal.", "10.89.0.2"),
            ("blog", "shop-0.default.dray.internal.", "10.88.0.5"),
            ("default", "tasks.shop.blog.dray.internal.", "10.88.0.8"),
            ("default", "nothing.blog.dray.internal.", "NxDomain"),
            ("default", "www.shop.blog.dray.internal.", "NxDomain"),
            ("default", "xdray.internal.", "Forward"),
            ("default", "shop-9.blog.", "NxDomain"),
            ("default", "db.blog.", "NxDomain"),
            ("default", "db-0.blog.", "NxDomain"),
            ("default", "tasks.db.blog.", "NxDomain"),
            ("default", "_http._tcp.db.blog.", "NxDomain"),
            ("blog", "db.", "NxDomain"),
            ("default", "old.blog.", "Forward"),
            ("default", "shop-2.", "10.88.0.7"),
        ] {
            assert_eq!(query(own, name, RecordType::A), wanted, "{name} from {own}");
        }
    }

    #[test]
    fn top_level_domain_stays_public_for_unconnected_tasks() {
        for (own, name, kind, wanted) in [
            ("default", "web.app.", RecordType::A, "Forward"),
            ("default", "db.app.", RecordType::A, "Forward"),
            ("expired", "web.app.", RecordType::A, "Forward"),
            ("app", "web.app.", RecordType::A, "10.89.0.4"),
            ("app", "db.app.", RecordType::A, "NxDomain"),
            ("app", "public.app.", RecordType::A, "Forward"),
            ("friends", "web.app.", RecordType::A, "10.89.0.4"),
            ("former", "db.app.", RecordType::A, "NxDomain"),
            (ingress::NAMESPACE, "tasks.web.app.", RecordType::A, "10.88.0.11"),
            (ingress::NAMESPACE, "web.app.", RecordType::A, "Forward"),
            ("default", "web.app.dray.internal.", RecordType::A, "10.89.0.4"),
            ("default", "11.0.88.10.in-addr.arpa.", RecordType::PTR, "web-0.app.dray.internal."),
            (
                "default",
                "_http._tcp.web.app.dray.internal.",
                RecordType::SRV,
                "0 1 8080 web-0.app.dray.internal.",
            ),
        ] {
            assert_eq!(query(own, name, kind), wanted, "{name} from {own}");
        }

        let host_aliases = [("db".into(), "db.app".into())].into();
        let allow_from = Some(["db.app".parse().unwrap()].into());
        for policy in [
            NetworkPolicy { host_aliases, ..NetworkPolicy::default() },
            NetworkPolicy { allow_from, ..NetworkPolicy::default() },
        ] {
            assert_eq!(query_with(&policy, "default", "web.app.", RecordType::A), "10.89.0.4");
        }
    }

    #[test]
    fn only_the_ingress_gets_an_address_without_ready_tasks() {
        for (own, name, wanted) in [
            ("default", "tasks.unready.", ""),
            (ingress::NAMESPACE, "tasks.unready.default.", "255.255.255.255"),
            (ingress::NAMESPACE, "tasks.shop.default.", "10.88.0.5, 10.88.0.7"),
        ] {
            assert_eq!(query(own, name, RecordType::A), wanted, "{name} from {own}");
        }
    }

    #[test]
    fn names_are_relative_to_the_clients_namespace() {
        for (own, name, kind, wanted) in [
            ("blog", "shop.", RecordType::A, "10.89.0.3"),
            ("blog", "shop-0.", RecordType::A, "10.88.0.8"),
            ("blog", "tasks.shop.", RecordType::A, "10.88.0.8"),
            ("blog", "backup.", RecordType::A, "Forward"),
            ("blog", "shop.default.", RecordType::A, "10.89.0.2"),
            ("blog", "_http._tcp.shop.", RecordType::SRV, "0 1 8080 shop-0.blog."),
            (
                "blog",
                "_http._tcp.shop.default.",
                RecordType::SRV,
                "0 1 8080 shop-0.default., 0 1 8080 shop-2.default.",
            ),
            ("blog", "5.0.88.10.in-addr.arpa.", RecordType::PTR, "shop-0.default."),
            ("default", "shop.blog.", RecordType::A, "10.89.0.3"),
            ("default", "shop-0.blog.", RecordType::A, "10.88.0.8"),
            ("default", "tasks.shop.blog.", RecordType::A, "10.88.0.8"),
            ("default", "_http._tcp.shop.blog.", RecordType::SRV, "0 1 8080 shop-0.blog."),
            ("default", "8.0.88.10.in-addr.arpa.", RecordType::PTR, "shop-0.blog."),
            ("default", "www.shop.blog.", RecordType::A, "Forward"),
        ] {
            assert_eq!(query(own, name, kind), wanted, "{name} from {own}");
        }
    }
}
