//! The index from the ingress's hosts to the workloads that have routes for them.

use std::collections::BTreeSet;

use dray_model::Workload;
use dray_model::ids::WorkloadName;
use imbl::OrdMap;

use super::State;

/// A host that has ingress routes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IngressHost {
    pub name: String,
    /// Never empty.
    pub workloads: BTreeSet<WorkloadName>,
}

impl IngressHost {
    /// The namespace that the host belongs to.
    pub fn namespace(&self) -> &str {
        self.workloads.first().map_or("", WorkloadName::namespace)
    }
}

impl State {
    /// Returns the hosts that have ingress routes, by name.
    pub fn ingress_hosts(&self) -> &OrdMap<String, IngressHost> {
        &self.hosts
    }
}

pub(super) fn add(hosts: &mut OrdMap<String, IngressHost>, workload: &Workload) {
    for name in workload.spec.ingress.iter().map(|route| &route.host) {
        let new = || IngressHost { name: name.clone(), workloads: BTreeSet::new() };
        hosts.entry(name.clone()).or_insert_with(new).workloads.insert(workload.name.clone());
    }
}

pub(super) fn remove(hosts: &mut OrdMap<String, IngressHost>, workload: &Workload) {
    for name in workload.spec.ingress.iter().map(|route| &route.host) {
        if hosts
            .get_mut(name)
            .is_some_and(|host| host.workloads.remove(&workload.name) && host.workloads.is_empty())
        {
            hosts.remove(name);
        }
    }
}
