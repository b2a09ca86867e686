//! Display of namespaces: groups of workloads, volumes, secrets and configs, with optional quotas.

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind, cpu};
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::table::pairs;
use crate::output::text::age;
use dray_api::Object as _;
use dray_model::MemoryBytes;
use dray_proto::v1 as wire;
use dray_proto::v1::namespace_service_client::NamespaceServiceClient;

impl ApiObject for wire::Namespace {
    fn info() -> KindInfo {
        KindInfo {
            names: ["namespace", "namespaces", "ns"],
            columns: &["NAME", "STATUS", "WORKLOADS", "CPU", "MEMORY", "DISK", "AGE"],
            wide_columns: &["LABELS"],
            related: &[ObjectKind::Workload, ObjectKind::Volume, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(NamespaceServiceClient::delete_namespace(DeleteNamespaceRequest)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let ([cpu, memory, disk], (state, workloads)) = (usage(self), summary(self));
        let age = if self.created_ms() == 0 { String::new() } else { age(self.created_ms(), now_ms) };
        (
            vec![self.name().into(), state, workloads, cpu, memory, disk, age],
            vec![pairs(&self.metadata().labels)],
        )
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let ([cpu, memory, disk], (state, _)) = (usage(self), summary(self));
        Ok(fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Status", state),
            ("CPU", cpu),
            ("Memory", memory),
            ("Disk", disk),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]))
    }
}

/// Formats a namespace's state and its number of workloads.
fn summary(namespace: &wire::Namespace) -> (String, String) {
    let status = namespace.status.unwrap_or_default();
    (if status.deleting { "Deleting" } else { "Active" }.into(), status.workloads.to_string())
}

/// Formats CPU, memory and disk as `REQUESTED/QUOTA`, or as `REQUESTED` if there is no quota.
fn usage(namespace: &wire::Namespace) -> [String; 3] {
    let requested = namespace.status.and_then(|status| status.requested).unwrap_or_default();
    let quota = namespace.spec.clone().and_then(|spec| spec.quota).unwrap_or_default();
    [
        (cpu(requested.cpu_millis), quota.cpu),
        (MemoryBytes(requested.memory_bytes).to_string(), quota.memory),
        (MemoryBytes(requested.disk_bytes).to_string(), quota.disk),
    ]
    .map(|(requested, limit)| if limit.is_empty() { requested } else { format!("{requested}/{limit}") })
}
