//! Converts `ports`. A published port is open on every address of every node, so a port that was meant for one address is never published.

use super::{Context, Group, Service, legal};
use crate::node::{Node, Result};
use crate::report::Report;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

/// The most ports that one range may have.
const RANGE_MAX: usize = 1024;

pub(super) fn convert(cx: &mut Context<'_>, service: &Service<'_>, to: &mut Node) -> Result {
    let mut ports = Vec::new();
    for written in service.node.items_at("ports")? {
        let found = one(written, cx.report);
        ports.extend(cx.report.keep(found).unwrap_or_default());
    }
    // Of two entries for the same port, the one that publishes it is kept.
    ports.sort_by_key(|port| port.find("publish").is_none());
    for port in ports {
        let is_same =
            |other: &&Node| ["port", "protocol"].iter().all(|key| other.find(key) == port.find(key));
        match (to.items_at("ports")?.iter().find(is_same), port.find("publish")) {
            (None, _) => to.push("ports", port),
            (Some(first), Some(publish)) if first.find("publish") != Some(publish) => cx.report.refuse(
                &port,
                format!("not supported: a port is published once, and {} publishes this one", first.place),
            ),
            (Some(_), _) => {}
        }
    }
    Ok(())
}

/// Refuses containers of one task that say that they listen on the same port.
pub(super) fn check_shared(group: &Group<'_>, report: &mut Report) {
    let mut listeners = BTreeMap::new();
    for service in group.active().filter(|service| !service.ends) {
        for port in ["ports", "expose"].into_iter().flat_map(|key| service.node.items_at(key)).flatten() {
            let Ok(number) = port.find("target").unwrap_or(port).text() else { continue };
            let is_udp = matches!(port.text_at("protocol"), Ok(Some("udp")));
            let first = *listeners.entry((number, is_udp)).or_insert(service.name);
            if first != service.name {
                report.refuse(port, format!(
                    "not supported: {first} listens on port {number}, too, and both have one address because they share a \
                     volume or a namespace"));
            }
        }
    }
}

fn one(written: &Node, report: &mut Report) -> Result<Vec<Node>> {
    let targets = range(written.required("target")?)?;
    let mut published = published(written, report)?;
    if published.as_ref().is_some_and(|published| targets.len() > 1 && published.len() != targets.len()) {
        return Err(written.remark("the two ranges have different lengths"));
    }
    let protocol = written.text_at("protocol")?.unwrap_or("tcp").to_lowercase();
    let is_udp = written.with_text(protocol).choice(&[("tcp", false), ("udp", true)])?;
    let name = written.text_at("name")?;
    let ports = targets.map(|target| {
        let mut port = written.with_keys(&[]);
        port.set("port", written.with_plain(target));
        if is_udp {
            port.set("protocol", written.with_text("udp"));
        }
        if let Some(name) = name {
            port.set("name", written.with_text(legal(name)));
        }
        if let Some(publish) = published.as_mut().and_then(Iterator::next) {
            port.set("publish", written.with_plain(publish));
        }
        port
    });
    Ok(ports.collect())
}

/// The ports of the nodes, if there are to be any.
fn published(written: &Node, report: &mut Report) -> Result<Option<RangeInclusive<u16>>> {
    let address = written.text_at("host_ip")?.unwrap_or("0.0.0.0").trim_matches(['[', ']']);
    let address: IpAddr =
        address.parse().map_err(|_| written.remark(format!("{address:?} is no IP address")))?;
    let why = match written.find("published").map(range).transpose()?.filter(|ports| *ports.start() > 0) {
        _ if address.is_loopback() => "it would be open to the whole network, not only to localhost",
        _ if !address.is_unspecified() => {
            return Err(written.remark("not supported: a published port is open on all addresses of all nodes; leave the address out if that is fine"));
        }
        None => "Dray chooses no port by chance",
        Some(ports) => return Ok(Some(ports)),
    };
    report.note(
        written,
        format!("not published: {why}. `clusterctl port-forward` brings it to your own machine"),
    );
    Ok(None)
}

fn range(node: &Node) -> Result<RangeInclusive<u16>> {
    let text = node.text()?;
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse::<u16>().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    let range = range.filter(|range| (1..=RANGE_MAX).contains(&range.len()));
    range.ok_or_else(|| {
        node.remark(format!("{text:?}: expected a port up to 65535, or a range of up to {RANGE_MAX} ports"))
    })
}
