//! The names of lately deleted workloads. Their clients may still look them up, and must not get
//! the address of a public host with the same name.

use std::collections::BTreeSet;

use dray_model::Workload;
use dray_model::ids::WorkloadName;
use dray_model::peer::Peer;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::State;
use crate::version::ClusterVersion;

/// How long a deleted workload's name stays reserved. A week outlasts a long weekend, and meanwhile
/// the name hides a host of the same name.
const RESERVATION_MS: u64 = 7 * 24 * 3600 * 1000;
/// Bounds what jobs with generated names leave behind. No namespace displaces another's names.
const NAMES_PER_NAMESPACE_MAX: usize = 256;

/// What remains of a deleted workload.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedWorkload {
    /// When the name is free again, in Unix milliseconds.
    pub reserved_until_ms: u64,
    /// Whether the workload was a job, whose name is given up before any service's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_job: bool,
    /// What [`State::dns_clients`] was. It outlasts the namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dns_clients: Option<BTreeSet<Peer>>,
}

impl State {
    /// Returns the lately deleted workloads. Some may exist again, or be no longer reserved.
    pub fn deleted_workloads(&self) -> &OrdMap<WorkloadName, DeletedWorkload> {
        &self.tables.deleted_workloads
    }

    /// Returns the tasks to which a workload makes its namespace's DNS names visible, if the
    /// namespace is named like a public top-level domain. `None` if the names are visible to all
    /// even then.
    pub fn dns_clients(&self, workload: &Workload) -> Option<BTreeSet<Peer>> {
        let namespace = self.namespace(workload.name.namespace())?;
        let clients = workload.spec.allow_from.iter().flatten().cloned();
        namespace.yields_to_public_domain.then(|| clients.collect())
    }

    /// Reserves the name of a workload that is about to be removed, and frees old names.
    pub(super) fn reserve_name(&mut self, name: &WorkloadName) {
        let Some(workload) = self.workload(name) else { return };
        if self.cluster_version() < ClusterVersion::V2 {
            return;
        }

        let now_ms = self.clock_ms();
        let deleted = DeletedWorkload {
            reserved_until_ms: now_ms.saturating_add(RESERVATION_MS),
            was_job: workload.service_ip.is_none(),
            dns_clients: self.dns_clients(workload),
        };

        let table = &mut self.tables.deleted_workloads;
        table.insert(name.clone(), deleted);
        for freed in plan_freed_names(table, name.namespace(), now_ms) {
            table.remove(&freed);
        }
    }
}

/// Returns the expired names, and one of `namespace` if that has too many.
fn plan_freed_names(
    table: &OrdMap<WorkloadName, DeletedWorkload>,
    namespace: &str,
    now_ms: u64,
) -> Vec<WorkloadName> {
    let (mut freed, mut kept): (Vec<_>, Vec<_>) =
        table.iter().partition(|(_, deleted)| deleted.reserved_until_ms <= now_ms);

    kept.retain(|(name, _)| name.namespace() == namespace);
    if kept.len() > NAMES_PER_NAMESPACE_MAX {
        freed.extend(kept.into_iter().min_by_key(|(_, one)| (!one.was_job, one.reserved_until_ms)));
    }

    freed.into_iter().map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jobs_displace_only_the_jobs_of_their_namespace() {
        let mut table = OrdMap::new();
        let mut add = |name: &str, reserved_until_ms, was_job| {
            let deleted = DeletedWorkload { reserved_until_ms, was_job, dns_clients: None };
            table.insert(name.parse::<WorkloadName>().unwrap(), deleted);
        };
        add("expired.blog", 10, false);
        add("backup.blog", 11, true);
        add("db.shop", 12, false);
        for number in 0..NAMES_PER_NAMESPACE_MAX as u64 {
            add(&format!("job{number}.shop"), 20 + number, true);
        }

        let freed = plan_freed_names(&table, "shop", 10);
        assert_eq!(
            Vec::from_iter(freed.iter().map(WorkloadName::as_str)),
            ["expired.blog", "job0.shop"]
        );
    }
}
