//! Display of namespaces: groups of workloads, volumes, secrets and configs, with optional quotas.

use dray_api::Object as _;
use dray_api::json::Json;
use dray_model::MemoryBytes;
use dray_proto::v1 as wire;
use dray_proto::v1::namespace_service_client::NamespaceServiceClient;

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind, cpu};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::pairs;
use crate::output::text::age;
use crate::output::yaml;

impl ApiObject for wire::Namespace {
    fn info() -> KindInfo {
        KindInfo {
            names: ["namespace", "namespaces", "ns"],
            columns: &["NAME", "STATUS", "WORKLOADS", "CPU", "MEMORY", "DISK", "AGE"],
            wide_columns: &["TASKS", "OBJECTS", "STORED", "ARTIFACTS", "LABELS"],
            related: &[ObjectKind::Workload, ObjectKind::Volume, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(NamespaceServiceClient::delete_namespace(DeleteNamespaceRequest)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let [cpu, memory, disk] = usage(self);
        let (state, workloads) = state_and_workload_count(self);
        let age =
            if self.created_ms() == 0 { String::new() } else { age(self.created_ms(), now_ms) };
        (
            vec![self.name().into(), state, workloads, cpu, memory, disk, age],
            footprint(self).into_iter().chain([pairs(&self.metadata().labels)]).collect(),
        )
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let [cpu, memory, disk] = usage(self);
        let (state, _) = state_and_workload_count(self);
        let [tasks, objects, stored, artifacts] = footprint(self);
        let summary = fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Status", state),
            ("CPU", cpu),
            ("Memory", memory),
            ("Disk", disk),
            ("Quota used", pairs(&self.status.clone().unwrap_or_default().quota_used)),
            ("Tasks", tasks),
            ("Objects", objects),
            ("Stored", stored),
            ("Artifacts", artifacts),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]);

        let spec = self.spec.clone().unwrap_or_default();
        let spec_yaml = yaml(&Json::of(&spec).for_people())?;
        Ok(summary + &section("Spec", &spec_yaml))
    }
}

/// Formats a namespace's state and its number of workloads.
fn state_and_workload_count(namespace: &wire::Namespace) -> (String, String) {
    let status = namespace.status.clone().unwrap_or_default();
    (if status.deleting { "Deleting" } else { "Active" }.into(), status.workloads.to_string())
}

/// Formats CPU, memory and disk as `REQUESTED/QUOTA`, or as `REQUESTED` if there is no quota.
fn usage(namespace: &wire::Namespace) -> [String; 3] {
    let requested =
        namespace.status.as_ref().and_then(|status| status.requested).unwrap_or_default();
    let quota = namespace.spec.clone().and_then(|spec| spec.quota).unwrap_or_default();
    [
        (cpu(requested.cpu_millis), quota.cpu),
        (MemoryBytes(requested.memory_bytes).to_string(), quota.memory),
        (MemoryBytes(requested.disk_bytes).to_string(), quota.disk),
    ]
    .map(
        |(requested, limit)| {
            if limit.is_empty() { requested } else { format!("{requested}/{limit}") }
        },
    )
}

/// Formats the tasks, objects, stored bytes and artifacts as `USED/LIMIT`.
fn footprint(namespace: &wire::Namespace) -> [String; 4] {
    let status = namespace.status.clone().unwrap_or_default();
    let policy = namespace.spec.clone().and_then(|spec| spec.policy).unwrap_or_default();
    [
        format!("{}/{}", status.tasks, policy.max_tasks()),
        format!("{}/{}", status.objects, policy.max_objects()),
        format!(
            "{}/{}",
            MemoryBytes(status.stored_bytes.next_multiple_of(1024)),
            policy.max_stored_size
        ),
        format!(
            "{}/{}",
            MemoryBytes(status.artifact_bytes.next_multiple_of(1 << 20)),
            policy.max_artifact_size
        ),
    ]
}
