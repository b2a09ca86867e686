//! Display of nodes: the machines that run tasks.

use super::{ApiObject, Cells, Deletion, KindInfo, ObjectKind};
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, cpu_cores, rfc3339, share};
use dray_model::spec::Labels;
use dray_proto::v1::nodes_client::NodesClient;
use dray_proto::v1::{self as wire, DeleteNodeRequest};
use serde::Serialize;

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
            delete: Some(|channel, deletion| {
                let Deletion { name, force, request_id, validate_only, .. } = deletion;
                let request = DeleteNodeRequest { name, force, request_id, validate_only };
                Box::pin(
                    async move { Ok(NodesClient::new(channel).delete(request).await?.map(|node| node.name)) },
                )
            }),
        }
    }

    requests!(Node, NodesClient, nodes);

    fn view(&self) -> impl Serialize {
        let capabilities = self.capabilities.as_ref().map(|c| CapabilitiesView {
            kernel: &c.kernel,
            criu: &c.criu,
            cgroup: &c.cgroup,
            agent_version: &c.agent_version,
            cpus: c.cpus,
        });
        NodeView {
            name: &self.name,
            labels: &self.labels,
            liveness: enum_name::liveness(self.liveness()),
            cordoned: self.cordoned,
            draining: self.draining,
            deleting: self.deleting,
            silent: self.silent,
            disk_pressure: self.disk_pressure,
            capacity: self.capacity.as_ref().into(),
            reserved: self.used.as_ref().into(),
            used: self
                .measured
                .map(|used| UsedView { cpu_millis: used.cpu_millis(), memory_bytes: used.memory_bytes() }),
            taints: &self.taints,
            tasks: self.tasks,
            peer_address: &self.peer_address,
            underlay_ip: &self.underlay_ip,
            overlay_ip: &self.overlay_ip,
            capabilities: capabilities.unwrap_or_default(),
            registered_at: rfc3339(self.registered_ms),
            since: rfc3339(self.since_ms),
        }
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let (capacity, used) = (self.capacity.unwrap_or_default(), self.used.unwrap_or_default());
        let about = self.capabilities.clone().unwrap_or_default();
        let measured = |of: fn(&wire::Quantities) -> u64| {
            self.measured.map_or("-".into(), |part| {
                format!("{}%", of(&part).saturating_mul(100) / of(&capacity).max(1))
            })
        };
        let narrow = vec![
            self.name.clone(),
            status(self),
            self.tasks.to_string(),
            measured(wire::Quantities::cpu_millis),
            share(used.cpu_millis(), capacity.cpu_millis(), cpu_cores),
            measured(wire::Quantities::memory_bytes),
            share(used.memory_bytes(), capacity.memory_bytes(), bytes),
            age(self.registered_ms, now_ms),
        ];
        let more = vec![
            self.underlay_ip.clone(),
            about.kernel,
            about.criu,
            about.cgroup,
            about.agent_version,
            pairs(&self.labels),
        ];
        (narrow, more)
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let about = self.capabilities.clone().unwrap_or_default();
        let (capacity, used) = (self.capacity.unwrap_or_default(), self.used.unwrap_or_default());
        let mut text = fields(&[
            ("Name", self.name.clone()),
            ("Labels", pairs(&self.labels)),
            ("Taints", self.taints.join(", ")),
            ("Status", status(self)),
            ("Since", timestamp_with_age(self.since_ms, now_ms)),
            ("Registered", timestamp_with_age(self.registered_ms, now_ms)),
            ("Address", self.peer_address.clone()),
            ("Underlay IP", self.underlay_ip.clone()),
            ("Overlay IP", self.overlay_ip.clone()),
            ("Kernel", about.kernel),
            ("CRIU", about.criu),
            ("Cgroups", about.cgroup),
            ("Agent", about.agent_version),
        ]);
        let row =
            |name: &str, measured: Option<u64>, reserved: u64, capacity: u64, text: fn(u64) -> String| {
                let free = capacity.saturating_sub(reserved);
                vec![
                    name.to_owned(),
                    measured.map_or("-".into(), text),
                    text(reserved),
                    text(capacity),
                    text(free),
                ]
            };
        let (measured, number) = (self.measured.unwrap_or_default(), |n: u64| n.to_string());
        let mut rows = vec![
            row("cpu", measured.cpu_millis, used.cpu_millis(), capacity.cpu_millis(), cpu),
            row("memory", measured.memory_bytes, used.memory_bytes(), capacity.memory_bytes(), bytes),
            row("pids", None, used.pids(), capacity.pids(), number),
            row("disk", None, used.disk_bytes(), capacity.disk_bytes(), bytes),
        ];
        let reserved = |name: &str| self.counted_reserved.get(name).copied().unwrap_or(0);
        rows.extend(
            about.counted.iter().map(|(name, offered)| row(name, None, reserved(name), *offered, number)),
        );
        text.push_str(&section("Resources", &plain(&["", "USED", "RESERVED", "CAPACITY", "FREE"], rows)));
        Ok(text)
    }
}

/// Formats a node's status in kubectl's style, such as `Ready,Cordoned`.
fn status(node: &wire::Node) -> String {
    let mut status = if node.silent { "Silent".into() } else { title(enum_name::liveness(node.liveness())) };
    if node.deleting {
        status.push_str(",Deleting");
    } else if node.draining {
        status.push_str(",Draining");
    } else if node.cordoned {
        status.push_str(",Cordoned");
    }
    if !node.taints.is_empty() {
        status.push_str(",Tainted");
    }
    if node.disk_pressure {
        status.push_str(",DiskPressure");
    }
    status
}

/// Formats a CPU quantity in manifest syntax, such as `250m` or `2`.
pub(crate) fn cpu(millis: u64) -> String {
    dray_model::CpuMillis(millis).to_string()
}

/// The `-o json` and `-o yaml` representation of a node.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeView<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    labels: &'a Labels,
    liveness: &'static str,
    cordoned: bool,
    draining: bool,
    deleting: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    silent: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    disk_pressure: bool,
    capacity: ResourcesView,
    reserved: ResourcesView,
    #[serde(skip_serializing_if = "Option::is_none")]
    used: Option<UsedView>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    taints: &'a [String],
    tasks: u32,
    peer_address: &'a str,
    underlay_ip: &'a str,
    overlay_ip: &'a str,
    capabilities: CapabilitiesView<'a>,
    registered_at: String,
    since: String,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ResourcesView {
    cpu_millis: u64,
    memory_bytes: u64,
    pids: u64,
    /// Disk space for volumes.
    disk_bytes: u64,
}

/// A node's measured resource usage.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UsedView {
    cpu_millis: u64,
    memory_bytes: u64,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct CapabilitiesView<'a> {
    kernel: &'a str,
    criu: &'a str,
    cgroup: &'a str,
    agent_version: &'a str,
    cpus: u32,
}

impl From<Option<&wire::Quantities>> for ResourcesView {
    fn from(amounts: Option<&wire::Quantities>) -> Self {
        let amounts = amounts.copied().unwrap_or_default();
        ResourcesView {
            cpu_millis: amounts.cpu_millis(),
            memory_bytes: amounts.memory_bytes(),
            pids: amounts.pids(),
            disk_bytes: amounts.disk_bytes(),
        }
    }
}
