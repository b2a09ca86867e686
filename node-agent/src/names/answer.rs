//! What a name of the cluster means. Pure.

use dray_model::catalog::{Catalog, Service};
use dray_model::ids::{TaskId, WorkloadName};
use dray_model::spec::Protocol;
use hickory_proto::rr::rdata::{A, PTR, SRV};
use hickory_proto::rr::{Name, RData, RecordType};
use ipnet::Ipv4Net;
use std::net::Ipv4Addr;

/// How long a program may use an answer again, in seconds. A service keeps its address, and tasks come and go.
const TTL_S: u32 = 5;

/// The ranges of the cluster's addresses.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ranges {
    pub(super) tasks: Ipv4Net,
    pub(super) services: Ipv4Net,
}

/// What is known of a name.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Answer {
    /// It exists. There may be no record of the type that was asked for.
    Records(Vec<(u32, RData)>),
    /// It doesn't exist.
    Unknown,
    /// It is none of the cluster's.
    Elsewhere,
}

/// Answers a question for a name, written with a dot at the end.
pub(super) fn answer(catalog: &Catalog, ranges: &Ranges, name: &str, kind: RecordType) -> Answer {
    let labels: Vec<&str> = name.trim_end_matches('.').split('.').collect();
    match labels.as_slice() {
        // RFC 6761: this machine, whoever asks.
        [.., "localhost"] => records(vec![Ipv4Addr::LOCALHOST], kind),
        [host] => match find(catalog, host) {
            Some(addresses) => records(addresses, kind),
            None => Answer::Elsewhere,
        },
        ["tasks", workload] => match service(catalog, workload) {
            Some(service) => records(service.ready().collect(), kind),
            None => Answer::Elsewhere,
        },
        [port, protocol @ ("_tcp" | "_udp"), workload] => match service(catalog, workload) {
            Some(service) => ports(workload, service, port, protocol, kind),
            None => Answer::Elsewhere,
        },
        [d, c, b, a, "in-addr", "arpa"] => match format!("{a}.{b}.{c}.{d}").parse() {
            Ok(address) => name_of(catalog, ranges, address, kind),
            Err(_) => Answer::Elsewhere,
        },
        _ => Answer::Elsewhere,
    }
}

/// Answers a question for a name in the `hostAliases` of the task that asks. `meaning` is what they say about the name.
///
/// Applications from Compose files listen at their own name, so that means the asking task. No answer depends on who is ready:
/// applications keep an address for as long as they run.
pub(super) fn answer_host(catalog: &Catalog, asker: Ipv4Addr, meaning: &str, kind: RecordType) -> Answer {
    let addresses = match (meaning.parse(), service(catalog, meaning)) {
        (Ok(address), _) => Some(vec![address]),
        (_, Some(own)) if own.tasks.values().any(|task| task.ip == asker) => Some(vec![asker]),
        _ => find(catalog, meaning),
    };
    addresses.map_or(Answer::Unknown, |addresses| records(addresses, kind))
}

fn service<'a>(catalog: &'a Catalog, name: &str) -> Option<&'a Service> {
    catalog.services.get(&name.parse::<WorkloadName>().ok()?)
}

/// The addresses of a workload, or of one of its tasks.
fn find(catalog: &Catalog, host: &str) -> Option<Vec<Ipv4Addr>> {
    if let Some(service) = service(catalog, host) {
        // A job has no address that stands for all of its tasks.
        return Some(service.address.map_or_else(|| service.ready().collect(), |address| vec![address]));
    }
    let task: TaskId = host.parse().ok()?;
    let member = catalog.services.get(&task.workload)?.tasks.get(&task.slot)?;
    Some(vec![member.ip])
}

fn records(addresses: Vec<Ipv4Addr>, kind: RecordType) -> Answer {
    let records = addresses.into_iter().map(|address| (TTL_S, RData::A(A(address))));
    Answer::Records(if matches!(kind, RecordType::A | RecordType::ANY) {
        records.collect()
    } else {
        Vec::new()
    })
}

/// Where the tasks of a workload that are ready listen on a port with a name.
fn ports(workload: &str, service: &Service, name: &str, protocol: &str, kind: RecordType) -> Answer {
    let protocol = if protocol == "_tcp" { Protocol::Tcp } else { Protocol::Udp };
    let port = service
        .ports
        .iter()
        .find(|port| name.strip_prefix('_') == Some(&port.name) && port.protocol == protocol);
    let Some(port) = port else { return Answer::Unknown };
    let ready = service.tasks.iter().filter(|(_, task)| task.ready);
    let targets = ready.filter_map(|(slot, _)| Name::from_ascii(format!("{workload}-{slot}.")).ok());
    let records = targets.map(|target| (TTL_S, RData::SRV(SRV::new(0, 1, port.port, target))));
    Answer::Records(if matches!(kind, RecordType::SRV | RecordType::ANY) {
        records.collect()
    } else {
        Vec::new()
    })
}

/// The name of an address. Others know nothing of the cluster's addresses, and may take long to say so.
fn name_of(catalog: &Catalog, ranges: &Ranges, address: Ipv4Addr, kind: RecordType) -> Answer {
    if !ranges.tasks.contains(&address) && !ranges.services.contains(&address) {
        return Answer::Elsewhere;
    }
    let name = catalog.services.iter().find_map(|(name, service)| {
        let task = service.tasks.iter().find(|(_, task)| task.ip == address);
        let own = (service.address == Some(address)).then(|| format!("{name}."));
        task.map(|(slot, _)| format!("{name}-{slot}.")).or(own)
    });
    let Some(name) = name.and_then(|name| Name::from_ascii(name).ok()) else { return Answer::Unknown };
    let record = (TTL_S, RData::PTR(PTR(name)));
    Answer::Records(if matches!(kind, RecordType::PTR | RecordType::ANY) { vec![record] } else { Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dray_model::catalog::Member;
    use dray_model::spec::Port;

    fn catalog() -> Catalog {
        let member = |last, ready| Member { ip: Ipv4Addr::new(10, 88, 0, last), ready, gone: false };
        let shop = Service {
            address: Some(Ipv4Addr::new(10, 89, 0, 2)),
            tasks: [(0, member(5, true)), (1, member(6, false)), (2, member(7, true))].into(),
            ports: vec![Port { name: "http".into(), port: 8080, protocol: Protocol::Tcp, publish: None }],
            ..Service::default()
        };
        let job = Service { tasks: [(0, member(9, true))].into(), ..Service::default() };
        let services = [("shop", shop), ("backup", job)];
        let services = services.into_iter().map(|(name, service)| (name.parse().unwrap(), service));
        Catalog { services: services.collect(), ..Catalog::default() }
    }

    /// What is answered, as text.
    fn ask(name: &str, kind: RecordType) -> String {
        let ranges =
            Ranges { tasks: "10.88.0.0/16".parse().unwrap(), services: "10.89.0.0/16".parse().unwrap() };
        match answer(&catalog(), &ranges, name, kind) {
            Answer::Records(records) => {
                records.iter().map(|(_, data)| data.to_string()).collect::<Vec<_>>().join(", ")
            }
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn names_in_hosts() {
        let mut catalog = catalog();
        let mut starting = service(&catalog, "shop").unwrap().clone();
        starting.tasks.retain(|_, task| !task.ready);
        catalog.services.insert("starting".parse().unwrap(), starting);
        let ask =
            |asker, meaning| answer_host(&catalog, Ipv4Addr::new(10, 88, 0, asker), meaning, RecordType::A);
        for (asker, meaning, wanted) in [
            (9, "shop", "10.89.0.2"),
            (6, "shop", "10.88.0.6"),
            (9, "starting", "10.89.0.2"),
            (9, "shop-2", "10.88.0.7"),
            (9, "192.0.2.1", "192.0.2.1"),
        ] {
            assert_eq!(
                ask(asker, meaning),
                records(vec![wanted.parse().unwrap()], RecordType::A),
                "{meaning}"
            );
        }
        assert_eq!(ask(9, "gone"), Answer::Unknown);
    }

    #[test]
    fn names_of_the_cluster() {
        for (name, kind, wanted) in [
            ("shop.", RecordType::A, "10.89.0.2"),
            ("shop.", RecordType::AAAA, ""),
            ("shop-0.", RecordType::A, "10.88.0.5"),
            ("shop-1.", RecordType::A, "10.88.0.6"),
            ("shop-9.", RecordType::A, "Elsewhere"),
            ("tasks.shop.", RecordType::A, "10.88.0.5, 10.88.0.7"),
            ("backup.", RecordType::A, "10.88.0.9"),
            ("_http._tcp.shop.", RecordType::SRV, "0 1 8080 shop-0., 0 1 8080 shop-2."),
            ("_smtp._tcp.shop.", RecordType::SRV, "Unknown"),
            ("5.0.88.10.in-addr.arpa.", RecordType::PTR, "shop-0."),
            ("2.0.89.10.in-addr.arpa.", RecordType::PTR, "shop."),
            ("99.0.88.10.in-addr.arpa.", RecordType::PTR, "Unknown"),
            ("8.8.8.8.in-addr.arpa.", RecordType::PTR, "Elsewhere"),
            ("www.example.com.", RecordType::A, "Elsewhere"),
            (".", RecordType::NS, "Elsewhere"),
            ("shop.localhost.", RecordType::A, "127.0.0.1"),
        ] {
            assert_eq!(ask(name, kind), wanted, "{name} {kind}");
        }
    }
}
