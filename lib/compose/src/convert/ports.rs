//! Converts a Compose service's `ports`. In Dray a published port listens on every address of every
//! node, so a port that the Compose file binds to one host address is not published, to avoid
//! exposing it more widely.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use super::{Context, Service, ServiceGroup, sanitize_name};
use crate::limits::ENTRIES_MAX;
use crate::node::{Node, Result, choice};
use crate::report::Diagnostics;

/// Maximum number of ports in a port range. A workload can't have more (`PORTS_MAX`).
const PORT_RANGE_MAX: usize = 1024;

/// Adds a service's ports to the container `to`, each combination of port and protocol once.
pub(super) fn convert(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let mut ports = Vec::new();
    for entry in service.node.items_at("ports")? {
        let found = convert_entry(entry, cx.report);
        ports.extend(cx.report.ok_or_record(found).unwrap_or_default());
        if ports.len() > ENTRIES_MAX {
            return Err(entry.diagnostic(format!("the service has more than {ENTRIES_MAX} ports")));
        }
    }

    // Of two entries for the same port, the first is kept. So put those that publish it first.
    ports.sort_by_key(|port| port.find("publish").is_none());
    for port in ports {
        let is_same = |other: &&Node| {
            ["port", "protocol"].iter().all(|key| other.find(key) == port.find(key))
        };
        let Some(first) = to.items_at("ports")?.iter().find(is_same) else {
            to.push("ports", port);
            continue;
        };

        // This entry repeats a port, and is dropped. That is an error only if it would have
        // published the port on another host port.
        let publish = port.find("publish");
        if publish.is_some() && publish != first.find("publish") {
            let problem = format!(
                "not supported: a port can be published only once, and {} already does",
                first.location
            );
            cx.report.error(&port, problem);
        }
    }

    Ok(())
}

/// Rejects containers of the same task that declare the same port.
pub(super) fn check_port_conflicts(group: &ServiceGroup<'_>, report: &mut Diagnostics) {
    let mut listeners = BTreeMap::new();
    for service in group.active().filter(|service| !service.runs_to_completion) {
        for port in
            ["ports", "expose"].into_iter().flat_map(|key| service.node.items_at(key)).flatten()
        {
            let Ok(number) = port.find("target").unwrap_or(port).text() else { continue };
            let is_udp = matches!(port.text_at("protocol"), Ok(Some("udp")));
            let first = *listeners.entry((number, is_udp)).or_insert(service.name);
            if first != service.name {
                report.error(port, format!(
                    "not supported: {first} also listens on port {number}, and both have the same \
                     IP address because they share a volume or namespace"));
            }
        }
    }
}

/// Converts one entry of `ports`, which may be a range, to one manifest port per container port.
fn convert_entry(entry: &Node, report: &mut Diagnostics) -> Result<Vec<Node>> {
    let container_ports = parse_port_range(entry.required("target")?)?;
    let mut host_ports = host_ports_to_publish(entry, report)?;
    // Ranges are paired port by port, so their lengths must match. The exception is a single
    // container port with a range of host ports, which is published on the first of them.
    if let Some(host_ports) = &host_ports
        && container_ports.len() > 1
        && host_ports.len() != container_ports.len()
    {
        return Err(
            entry.diagnostic("the host and container port ranges must have the same length")
        );
    }

    let protocol = entry.text_at("protocol")?.unwrap_or("tcp").to_lowercase();
    let is_udp = choice(&entry.with_text(protocol), &[("tcp", false), ("udp", true)])?;
    let name = entry.text_at("name")?.map(sanitize_name);

    let mut ports = Vec::new();
    for container_port in container_ports {
        let mut port = entry.with_keys(&[]);
        port.set("port", entry.with_plain(container_port));
        if is_udp {
            port.set("protocol", entry.with_text("udp"));
        }
        if let Some(name) = &name {
            port.set("name", entry.with_text(name));
        }
        if let Some(host_port) = host_ports.as_mut().and_then(Iterator::next) {
            port.set("publish", entry.with_plain(host_port));
        }
        ports.push(port);
    }

    Ok(ports)
}

/// Returns the node ports that an entry of a Compose service's `ports` publishes, or `None` if it
/// publishes none.
fn host_ports_to_publish(
    entry: &Node,
    report: &mut Diagnostics,
) -> Result<Option<RangeInclusive<u16>>> {
    let address = entry.text_at("host_ip")?.unwrap_or("0.0.0.0").trim_matches(['[', ']']);
    let address: IpAddr =
        address.parse().map_err(|_| entry.diagnostic(format!("invalid IP address {address:?}")))?;

    let host_ports = entry.find("published").map(parse_port_range).transpose()?;

    if address.is_loopback() {
        let why = "the port would be exposed to the whole network, not just localhost";
        warn_unpublished(entry, why, report);
        return Ok(None);
    }
    if !address.is_unspecified() {
        return Err(entry.diagnostic(
            "not supported: ports are published on all addresses of all nodes; remove the host IP \
             to accept this",
        ));
    }
    // A host port of zero, like a missing one, asks Docker for a random port.
    if host_ports.as_ref().is_none_or(|ports| *ports.start() == 0) {
        warn_unpublished(entry, "Dray does not assign random host ports", report);
        return Ok(None);
    }

    Ok(host_ports)
}

fn warn_unpublished(entry: &Node, why: &str, report: &mut Diagnostics) {
    let warning = format!(
        "not published: {why}; use `clusterctl port-forward` to reach it from this machine"
    );
    report.warn(entry, warning);
}

fn parse_port_range(node: &Node) -> Result<RangeInclusive<u16>> {
    let text = node.text()?;
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse::<u16>().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| (1..=PORT_RANGE_MAX).contains(&range.len()));

    range.ok_or_else(|| {
        node.diagnostic(format!(
            "{text:?}: expected a port up to 65535, or a range of up to {PORT_RANGE_MAX} ports"
        ))
    })
}
