//! Converts Compose networks. A cluster has a single network, so a project's networks become
//! ingress rules (`allowFrom`), egress rules (`egress`) and, for the names that the namespace's DNS
//! lacks, `hostAliases`.
//!
//! A *group* is a set of Compose services that become the containers of one workload. A service is
//! *active* if the selected profiles enable it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::{Context, Service, ServiceGroup, is_external, sanitize_name};
use crate::limits::Budget;
use crate::node::{Node, Result, Value};

const DEFAULT: &str = "default";
/// The cost of adding an alias, besides its name. Every workload has those of all its peers.
const ALIAS_BYTES: usize = 64;

/// Sets the network policy and host aliases in a group's workload spec. As in Docker, only services
/// that share a network with the group may connect to it.
pub(super) fn convert(
    cx: &mut Context<'_>,
    group: &ServiceGroup<'_>,
    groups: &[ServiceGroup<'_>],
    spec: &mut Node,
) -> Result {
    let joined: Vec<_> = group.active().flat_map(networks).collect();
    let mut has_external_network = false;
    let mut are_all_internal = true;
    for (name, node) in &joined {
        let definition = match cx.find_definition("networks", name, node) {
            // The default network needs no definition.
            Err(_) if *name == DEFAULT => &Node::default(),
            found => found?,
        };
        are_all_internal &= definition.is_on("internal")?;

        if is_external(definition)? {
            has_external_network = true;
            cx.report.warn(
                definition,
                "services on an external network accept connections from every task in the \
                 cluster, unless their namespace is isolated; other projects reach them as \
                 SERVICE.PROJECT",
            );
        }
    }

    let network_names = joined.iter().map(|(name, _)| *name).collect();
    let peer_workloads = add_peer_aliases(&network_names, groups, spec, cx.inputs.budget)?;
    if !has_external_network {
        spec.set("allowFrom", spec.with_texts(peer_workloads));
    }

    // In Docker a service is reachable before it is healthy, and some services need each other to
    // become healthy. So let connections fall back to tasks that aren't ready.
    spec.set("unreadyFallback", spec.with_plain(true));

    // As in Docker, a group that is only on `internal` networks can't reach the outside.
    if are_all_internal {
        spec.set("egress", spec.with_text("none"));
    }

    for service in group.active() {
        add_link_aliases(service, groups, spec)?;
        add_extra_hosts(cx, service, spec)?;
    }

    remove_redundant_aliases(spec, &group.name);
    Ok(())
}

/// Removes the aliases that only repeat a workload's name. That of the `own` workload stays: it
/// resolves to the task instead of the service IP, and applications bind to it.
fn remove_redundant_aliases(spec: &mut Node, own: &str) {
    let Some(mut aliases) = spec.remove("hostAliases") else { return };
    if let Value::Map(entries) = &mut aliases.value {
        entries.retain(|(name, target)| {
            name == own || !target.text().is_ok_and(|target| target == name)
        });
    }
    spec.set("hostAliases", aliases);
}

/// Returns the Compose networks that a service joins, each with the service's settings for it.
fn networks<'a>(service: &Service<'a>) -> Vec<(&'a str, &'a Node)> {
    let mode = service.node.text_at("network_mode").unwrap_or_default().unwrap_or_default();
    match service.node.entries_at("networks").unwrap_or_default() {
        _ if mode == "none" || mode.starts_with("service:") => Vec::new(),
        [] => vec![(DEFAULT, service.node)],
        listed => listed.iter().map(|(name, node)| (name.as_str(), node)).collect(),
    }
}

/// Adds the names of every Compose service that is on one of `own_networks` to the spec's
/// `hostAliases`. Returns the names of those services' workloads.
fn add_peer_aliases<'g>(
    own_networks: &BTreeSet<&str>,
    groups: &'g [ServiceGroup<'_>],
    spec: &mut Node,
    budget: &Budget,
) -> Result<BTreeSet<&'g str>> {
    let mut peers = Vec::new();
    for group in groups {
        for service in &group.members {
            for (network, attachment) in networks(service) {
                if own_networks.contains(&network) {
                    peers.push((group.name.as_str(), service, attachment));
                }
            }
        }
    }

    // A later alias overwrites an earlier one. Active services sort last, so they win.
    peers.sort_by_key(|(_, service, _)| service.is_active);
    for (workload, service, attachment) in &peers {
        let names =
            ["container_name", "hostname"].into_iter().filter_map(|key| service.node.find(key));
        for alias in names.chain(attachment.items_at("aliases")?) {
            budget.spend(ALIAS_BYTES + alias.text()?.len())?;
            add_host(spec, alias.text()?, alias.with_text(*workload));
        }

        budget.spend(ALIAS_BYTES + service.name.len())?;
        add_host(spec, service.name, service.node.with_text(*workload));
    }

    // Add the names of active services again, so that no alias shadows them.
    for (workload, service, _) in peers.iter().filter(|(_, service, _)| service.is_active) {
        add_host(spec, service.name, service.node.with_text(*workload));
    }

    Ok(peers.iter().map(|(workload, ..)| *workload).collect())
}

/// Converts a Compose service's `links` and `external_links`, each written as `NAME[:ALIAS]`, to
/// host aliases.
fn add_link_aliases(service: &Service<'_>, groups: &[ServiceGroup<'_>], spec: &mut Node) -> Result {
    for link in
        service.node.items_at("links")?.iter().chain(service.node.items_at("external_links")?)
    {
        let (name, alias) = link.text()?.split_once(':').unwrap_or((link.text()?, link.text()?));
        let group = groups.iter().find(|group| group.member(name).is_some());
        let target = group.map_or_else(|| external_workload(name), |group| group.name.clone());
        add_host(spec, alias, link.with_text(target));
    }
    Ok(())
}

/// Returns the workload that an external link names. Without a namespace, it is in the default one.
fn external_workload(name: &str) -> String {
    let (workload, namespace) = name.split_once('.').unwrap_or((name, "default"));
    format!("{}.{}", sanitize_name(workload), sanitize_name(namespace))
}

fn add_extra_hosts(cx: &mut Context<'_>, service: &Service<'_>, spec: &mut Node) -> Result {
    for (name, node) in service.node.entries_at("extra_hosts")? {
        match node.text()?.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V4(address)) => add_host(spec, name, node.with_text(address.to_string())),
            Ok(IpAddr::V6(_)) => cx.report.warn(node, "ignored: IPv6 is not supported"),
            Err(_) if node.text()? == "host-gateway" => cx.report.warn(
                node,
                "ignored: tasks have no fixed node; specify the host's IP address instead",
            ),
            Err(_) => cx.report.error(node, "expected an IP address"),
        }
    }

    Ok(())
}

fn add_host(spec: &mut Node, name: &str, meaning: Node) {
    if !name.is_empty() {
        *spec.slot("hostAliases").slot(&name.to_lowercase()) = meaning;
    }
}
