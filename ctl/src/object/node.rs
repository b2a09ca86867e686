//! Display of nodes: the machines that run tasks.

use dray_api::summary::node::failing_probes;
use dray_api::{Object as _, summary};
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::node_service_client::NodeServiceClient;

use super::{ApiObject, Cells, KindInfo, Namespacing, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, cpu_cores, share};

impl ApiObject for wire::Node {
    fn info() -> KindInfo {
        KindInfo {
            names: ["node", "nodes", "no"],
            columns: &[
                "NAME",
                "STATUS",
                "TASKS",
                "CPU USED",
                "CPU RESERVED",
                "MEMORY USED",
                "MEMORY RESERVED",
                "AGE",
            ],
            wide_columns: &["ADDRESS", "KERNEL", "CRIU", "CGROUP", "AGENT", "LABELS"],
            related: &[ObjectKind::Task, ObjectKind::Volume, ObjectKind::Event],
            max_listed: usize::MAX,
            delete: deletion!(NodeServiceClient::delete_node(DeleteNodeRequest, force)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let capacity = self.capacity.unwrap_or_default();
        let reserved = self.reserved.unwrap_or_default();
        let capabilities = self.capabilities.clone().unwrap_or_default();
        let used_cpu = self.used.map(|used| used.cpu_millis);
        let used_memory = self.used.map(|used| used.memory_bytes);

        let narrow = vec![
            self.name().into(),
            status(self),
            self.tasks.to_string(),
            percentage(used_cpu, capacity.cpu_millis),
            share(reserved.cpu_millis, capacity.cpu_millis, cpu_cores),
            percentage(used_memory, capacity.memory_bytes),
            share(reserved.memory_bytes, capacity.memory_bytes, bytes),
            age(self.created_ms(), now_ms),
        ];

        let wide = vec![
            self.underlay_ip.clone(),
            capabilities.kernel,
            capabilities.criu,
            capabilities.cgroup,
            capabilities.agent_version,
            pairs(&self.metadata().labels),
        ];
        (narrow, wide)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let capabilities = self.capabilities.clone().unwrap_or_default();
        let mut text = fields(&[
            ("Name", self.name().into()),
            ("Labels", pairs(&self.metadata().labels)),
            ("Taints", self.taints.join(", ")),
            ("Status", status(self)),
            ("Since", timestamp_with_age(self.since.ms(), now_ms)),
            ("Registered", timestamp_with_age(self.created_ms(), now_ms)),
            ("Address", self.peer_address.clone()),
            ("Underlay IP", self.underlay_ip.clone()),
            ("Overlay IP", self.overlay_ip.clone()),
            ("Kernel", capabilities.kernel),
            ("CRIU", capabilities.criu),
            ("Cgroups", capabilities.cgroup),
            ("Agent", capabilities.agent_version),
        ]);

        text.push_str(&section("Resources", &resource_table(self)));

        let failing: Vec<_> = failing_probes(self)
            .map(|probe| vec![probe.r#type.clone(), probe.message.clone()])
            .collect();
        if !failing.is_empty() {
            text.push_str(&section("Failing probes", &plain(&["PROBE", "MESSAGE"], failing)));
        }

        Ok(text)
    }
}

fn percentage(used: Option<u64>, capacity: u64) -> String {
    match used {
        Some(used) => format!("{}%", used.saturating_mul(100) / capacity.max(1)),
        None => "-".into(),
    }
}

fn resource_table(node: &wire::Node) -> String {
    let capacity = node.capacity.unwrap_or_default();
    let reserved = node.reserved.unwrap_or_default();
    let used_cpu = node.used.map(|used| used.cpu_millis);
    let used_memory = node.used.map(|used| used.memory_bytes);
    let number = |n: u64| n.to_string();

    let mut rows = vec![
        resource_row("cpu", used_cpu, reserved.cpu_millis, capacity.cpu_millis, cpu),
        resource_row("memory", used_memory, reserved.memory_bytes, capacity.memory_bytes, bytes),
        resource_row("pids", None, reserved.pids, capacity.pids, number),
        resource_row("disk", None, reserved.disk_bytes, capacity.disk_bytes, bytes),
    ];
    for (name, offered) in node.capabilities.iter().flat_map(|about| &about.counted) {
        let reserved = node.counted_reserved.get(name).copied().unwrap_or(0);
        rows.push(resource_row(name, None, reserved, *offered, number));
    }

    plain(&["", "USED", "RESERVED", "CAPACITY", "FREE"], rows)
}

fn resource_row(
    name: &str,
    used: Option<u64>,
    reserved: u64,
    capacity: u64,
    format: fn(u64) -> String,
) -> Vec<String> {
    vec![
        name.to_owned(),
        used.map_or("-".into(), format),
        format(reserved),
        format(capacity),
        format(capacity.saturating_sub(reserved)),
    ]
}

/// Formats a node's STATUS column, such as `Ready,Cordoned`.
fn status(node: &wire::Node) -> String {
    let status = node.summary.clone().unwrap_or_else(|| summary::node::of(node)).status;
    match &node.contention {
        Some(contention) => format!("{status},{}", contention.status),
        None => status,
    }
}

/// Formats a CPU quantity in manifest syntax, such as `250m` or `2`.
pub(crate) fn cpu(millis: u64) -> String {
    dray_model::CpuMillis(millis).to_string()
}
