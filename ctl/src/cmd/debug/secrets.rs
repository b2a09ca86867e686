//! Decides which parts of a support bundle could hold a Secret's value that the bundle can't search
//! for. Those parts are left out.

use std::collections::{BTreeMap, BTreeSet};

use dray_api::Object as _;
use dray_model::namespace;
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;

/// The values of the cluster's Secrets, as far as they could be read. Not `Debug`, so that they are
/// never printed.
#[derive(Default)]
pub(super) struct KnownSecrets {
    pub(super) values: Vec<Vec<u8>>,
    /// The namespaces with a Secret that couldn't be read. `None` stands for all.
    unread_namespaces: Option<BTreeSet<String>>,
    /// When the Secrets of each user, such as `workload/web`, last changed, in Unix milliseconds.
    changed_ms: BTreeMap<String, u64>,
}

impl KnownSecrets {
    /// Starts with the list of all Secrets. Each must then be [added](Self::add).
    pub(super) fn listed() -> KnownSecrets {
        KnownSecrets { unread_namespaces: Some(BTreeSet::new()), ..KnownSecrets::default() }
    }

    /// Records a Secret's current values, or that they couldn't be read.
    pub(super) fn add(&mut self, secret: &wire::Secret, values: Option<wire::SecretValues>) {
        let Some(wire::SecretValues { values }) = values else {
            if let Some(unread) = &mut self.unread_namespaces {
                unread.insert(namespace::of(secret.name()).into());
            }
            return;
        };
        self.values.extend(values.into_values().map(Vec::from));

        let Some(status) = &secret.status else { return };
        for user in &status.used_by {
            let changed_ms = self.changed_ms.entry(user.clone()).or_default();
            *changed_ms = status.changed_at.ms().max(*changed_ms);
        }
    }

    /// Whether all current values in a namespace are known.
    pub(super) fn covers(&self, namespace: &str) -> bool {
        self.unread_namespaces.as_ref().is_some_and(|unread| !unread.contains(namespace))
    }

    /// Whether every value that a revision or run of a workload was given is known. The cluster
    /// reveals no former value, which an older revision may still print.
    pub(super) fn covers_revision(&self, workload: &wire::Workload, number: u64) -> bool {
        let changed_ms = self.changed_ms.get(&format!("workload/{}", workload.name()));
        self.covers(namespace::of(workload.name()))
            && changed_ms.is_none_or(|changed_ms| *changed_ms <= pinned_ms(workload, number))
    }
}

/// Returns a time at or before which a revision or run got its values. A rollback has those of an
/// earlier revision.
fn pinned_ms(workload: &wire::Workload, number: u64) -> u64 {
    let Some(status) = &workload.status else { return workload.created_ms() };
    let revision = status.revisions.iter().find(|one| one.number == number && one.copy_of == 0);
    let run = status.runs.iter().find(|run| run.number == number);

    let created_ms = revision.map(|revision| revision.created_at.ms());
    created_ms.or(run.map(|run| run.started_at.ms())).unwrap_or(workload.created_ms())
}

#[cfg(test)]
mod tests {
    use dray_proto::time::from_ms;

    use super::*;

    #[test]
    fn revision_with_a_former_or_unread_value_is_not_covered() {
        let revision = |(number, created_ms, copy_of)| wire::Revision {
            number,
            created_at: from_ms(created_ms),
            copy_of,
            ..Default::default()
        };
        let revisions = [(1, 10, 0), (2, 20, 0), (3, 30, 1)].map(revision).into();
        let workload = wire::Workload {
            status: Some(wire::WorkloadStatus { revisions, ..Default::default() }),
            ..wire::Workload::named("web")
        };
        let status = wire::SecretStatus {
            used_by: vec!["workload/web".into()],
            changed_at: from_ms(20),
            ..Default::default()
        };
        let secret = wire::Secret { status: Some(status), ..wire::Secret::named("login") };
        let covered = |known: &KnownSecrets| [1, 2, 3].map(|n| known.covers_revision(&workload, n));

        assert_eq!(covered(&KnownSecrets::default()), [false; 3]);
        let mut known = KnownSecrets::listed();
        assert_eq!(covered(&known), [true; 3]);

        known.add(&secret, Some(wire::SecretValues::default()));
        known.add(&wire::Secret::named("other.shop"), None);
        assert_eq!(covered(&known), [false, true, false]);

        known.add(&wire::Secret::named("other"), None);
        assert_eq!(covered(&known), [false; 3]);
    }
}
