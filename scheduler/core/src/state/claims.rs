//! An index for finding workloads by their claims, so that no command has to scan all workloads.
//!
//! A *claim* is something that a workload uses or is, such as a published port, a secret or being a
//! daemon. Each claim is made for a *holder*, which is usually the workload itself. Where a claim
//! is exclusive, workloads can share it only if they name the same holder.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::sync::Arc;

use dray_model::floating_ip::FloatingIpRequest;
use dray_model::ingress::IngressRoute;
use dray_model::secret::SecretId;
use dray_model::spec::{Protocol, WorkloadKind};
use dray_model::{Workload, WorkloadName};
use imbl::OrdMap;

use super::State;

/// Something by which workloads are looked up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Claim {
    Namespace(String),
    /// A task on every node.
    Daemon,
    /// An `affinity.with` or `affinity.awayFrom` rule.
    Affinity,
    Secret(SecretId),
    Port(Protocol, u16),
    FloatingIp(Ipv4Addr),
    /// A host or a wildcard, held by a namespace.
    Host(String),
    /// Any host directly below this domain, held by a namespace.
    Subdomain(String),
    /// A host's certificate, held by the TLS settings that lead to it.
    Certificate(String),
    /// A host and a path.
    Route(String),
}

/// For each claim, its holders and their workloads. Workloads with the same holder don't conflict.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ClaimIndex(OrdMap<Claim, imbl::OrdSet<(Arc<str>, WorkloadName)>>);

impl Claim {
    pub(crate) fn of_route(route: &IngressRoute) -> Claim {
        Claim::Route(format!("{}{}", route.host, route.path.trim_end_matches('/')))
    }
}

/// Returns the holder of a route's [`Claim::Certificate`].
pub(crate) fn tls_settings(route: &IngressRoute) -> String {
    format!("{:?} {:?}", route.tls, route.tls_secret)
}

impl State {
    /// Returns the workloads that have a claim.
    pub(crate) fn claimants(&self, claim: &Claim) -> impl Iterator<Item = &Workload> + use<'_> {
        let entries = self.claims.0.get(claim).into_iter().flatten();
        entries.filter_map(|(_, name)| self.workload(name))
    }

    /// Returns a workload that has a claim for another holder than `holder`.
    pub(crate) fn rival_claimant(&self, claim: &Claim, holder: &str) -> Option<&Workload> {
        // The entries are ordered by holder, so another one is at either end.
        let entries = self.claims.0.get(claim)?;
        let ends = [entries.get_min()?, entries.get_max()?];
        let (_, name) = ends.into_iter().find(|(other, _)| **other != *holder)?;
        self.workload(name)
    }

    /// Returns the floating IPs that workloads ask for by address.
    pub(crate) fn claimed_addresses(&self) -> impl Iterator<Item = (Ipv4Addr, &WorkloadName)> {
        let rest = self.claims.0.range(Claim::FloatingIp(Ipv4Addr::UNSPECIFIED)..);
        let addresses = rest.map_while(|(claim, entries)| {
            let Claim::FloatingIp(address) = claim else { return None };
            Some(entries.iter().map(|(_, name)| (*address, name)))
        });
        addresses.flatten()
    }
}

impl ClaimIndex {
    /// Records that a workload was created, changed or removed.
    pub(super) fn update(
        &mut self,
        name: &WorkloadName,
        old: Option<&Workload>,
        new: Option<&Workload>,
    ) {
        let old = old.map(claims_of).unwrap_or_default();
        let new = new.map(claims_of).unwrap_or_default();

        for (claim, holder) in old.difference(&new) {
            let Some(entries) = self.0.get_mut(claim) else { continue };
            entries.remove(&(holder.clone(), name.clone()));
            if entries.is_empty() {
                self.0.remove(claim);
            }
        }

        for (claim, holder) in new.difference(&old) {
            self.0.entry(claim.clone()).or_default().insert((holder.clone(), name.clone()));
        }
    }
}

/// Returns a workload's claims, each with its holder.
/// Two workloads conflict over a claim only if their holders differ.
fn claims_of(Workload { name, spec, .. }: &Workload) -> BTreeSet<(Claim, Arc<str>)> {
    let mut held_by_workload = vec![Claim::Namespace(name.namespace().into())];
    held_by_workload.extend(spec.template.sources().map(|source| Claim::Secret(source.id.clone())));
    held_by_workload.extend(
        spec.template.ports().filter_map(|port| Some(Claim::Port(port.protocol, port.publish?))),
    );
    held_by_workload.extend(spec.ingress.iter().map(Claim::of_route));
    if spec.kind == WorkloadKind::Daemon {
        held_by_workload.push(Claim::Daemon);
    }
    if spec.template.affinity.names_workloads() {
        held_by_workload.push(Claim::Affinity);
    }
    if let Some(FloatingIpRequest::Address(address)) = spec.floating_ip {
        held_by_workload.push(Claim::FloatingIp(address));
    }

    let holder = Arc::<str>::from(name.as_str());
    let mut claims: BTreeSet<_> =
        held_by_workload.into_iter().map(|claim| (claim, holder.clone())).collect();
    // The workloads of a namespace may share an ingress host, so its holder is the namespace. They
    // may share the host's certificate only if their TLS settings agree, so those are its holder.
    for route in &spec.ingress {
        claims.insert((Claim::Host(route.host.clone()), name.namespace().into()));
        claims.insert((Claim::Certificate(route.host.clone()), tls_settings(route).into()));
        // Also index the host under its parent domain, where a wildcard for that domain finds it.
        if let Some((_, domain)) = route.host.split_once('.') {
            claims.insert((Claim::Subdomain(domain.into()), name.namespace().into()));
        }
    }

    claims
}
