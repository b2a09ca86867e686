//! Decides which of the cluster's names a client sees without the cluster's domain. Does no I/O.
//!
//! `web.app` may be a workload or a public host. If the namespace `app` is named like a top-level
//! domain, it means the workload only to the tasks that have something to do with that namespace.

use dray_model::catalog::{Catalog, Service};
use dray_model::ids::WorkloadName;
use dray_model::namespace;
use dray_model::peer::Peer;
use dray_model::spec::NetworkPolicy;

/// The catalog as one client sees it.
#[derive(Clone, Copy)]
pub(super) struct View<'a> {
    pub(super) catalog: &'a Catalog,
    /// `None` for a process of the node.
    pub(super) client: Option<(&'a WorkloadName, &'a NetworkPolicy)>,
    pub(super) now_ms: u64,
}

impl<'a> View<'a> {
    /// The namespace to which the client's names are relative.
    pub(super) fn namespace(&self) -> &'a str {
        self.client.map_or(namespace::DEFAULT, |(workload, _)| workload.namespace())
    }

    /// Finds a present or lately deleted workload by its full name.
    pub(super) fn service(&self, name: &str) -> Option<(&'a WorkloadName, &'a Service)> {
        let found = self.catalog.services.get_key_value(&name.parse::<WorkloadName>().ok()?);
        found.filter(|(_, service)| self.is_current(service))
    }

    /// Whether a workload's names mean that workload to the client.
    pub(super) fn sees(&self, workload: &WorkloadName, service: &Service) -> bool {
        let other = workload.namespace();
        service.dns_clients.is_none()
            || other == self.namespace()
            || self.refers_to(other)
            || self.is_admitted_by(other)
    }

    /// Whether the client's aliases or `allowFrom` name something in the namespace `other`.
    fn refers_to(&self, other: &str) -> bool {
        let Some((own, policy)) = self.client else { return false };
        let is_in_other = |peer: &Peer| match peer {
            Peer::Namespace(name) => name == other,
            Peer::Workload(_) => peer.workload(own).is_some_and(|name| name.namespace() == other),
            Peer::Nodes => false,
        };

        policy.host_aliases.values().any(|target| namespace::of(target) == other)
            || policy.allow_from.iter().flatten().any(is_in_other)
    }

    /// Whether the `allowFrom` of a workload in the namespace `other` names the client.
    fn is_admitted_by(&self, other: &str) -> bool {
        let mut services = self.catalog.services.iter();
        services.any(|(name, service)| {
            name.namespace() == other
                && self.is_current(service)
                && service.dns_clients.iter().flatten().any(|peer| self.is_named(peer, name))
        })
    }

    /// Whether an entry in the `allowFrom` of `owner` means the client.
    fn is_named(&self, peer: &Peer, owner: &WorkloadName) -> bool {
        let Some((own, _)) = self.client else { return *peer == Peer::Nodes };
        match peer {
            Peer::Namespace(name) => name == own.namespace(),
            Peer::Workload(_) => peer.workload(owner).as_ref() == Some(own),
            Peer::Nodes => false,
        }
    }

    fn is_current(&self, service: &Service) -> bool {
        service.reserved_until_ms.is_none_or(|until_ms| self.now_ms < until_ms)
    }
}
