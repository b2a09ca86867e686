//! Display of nodes: the machines that run tasks.

use super::{ApiObject, Cells, Deletion, KindInfo, ObjectKind};
use crate::output::View;
use crate::output::describe::{fields, section, timestamp_with_age};
use crate::output::enum_name::{self, title};
use crate::output::table::{pairs, plain};
use crate::output::text::{age, bytes, cpu_cores, rfc3339, share};
use dray_proto::v1::nodes_client::NodesClient;
use dray_proto::v1::{self as wire, DeleteNodeRequest};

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
            delete: Some(|channel, Deletion { name, force, request_id, validate_only, .. }| {
                let request = DeleteNodeRequest { name, force, request_id, validate_only };
                Box::pin(async { Ok(NodesClient::new(channel).delete(request).await?.map(|one| one.name)) })
            }),
        }
    }

    requests!(Node, NodesClient, nodes);

    fn view(&self) -> View<'_> {
        let about = self.capabilities.clone().unwrap_or_default();
        let capabilities = View::default()
            .field("kernel", about.kernel)
            .field("criu", about.criu)
            .field("cgroup", about.cgroup)
            .field("agentVersion", about.agent_version)
            .field("cpus", about.cpus);
        View::default()
            .field("name", &self.name)
            .omit_empty("labels", &self.labels)
            .field("liveness", enum_name::of(self.liveness()))
            .field("cordoned", self.cordoned)
            .field("draining", self.draining)
            .field("deleting", self.deleting)
            .omit_empty("silent", &self.silent)
            .omit_empty("diskPressure", &self.disk_pressure)
            .field("capacity", resources_view(self.capacity.unwrap_or_default()))
            .field("reserved", resources_view(self.used.unwrap_or_default()))
            .optional("used", self.measured.map(usage_view))
            .omit_empty("taints", &self.taints)
            .field("tasks", self.tasks)
            .field("peerAddress", &self.peer_address)
            .field("underlayIp", &self.underlay_ip)
            .field("overlayIp", &self.overlay_ip)
            .field("capabilities", capabilities)
            .field("registeredAt", rfc3339(self.registered_ms))
            .field("since", rfc3339(self.since_ms))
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
    let mut status = if node.silent { "Silent".into() } else { title(enum_name::of(node.liveness())) };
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

fn usage_view(amounts: wire::Quantities) -> View<'static> {
    View::default().field("cpuMillis", amounts.cpu_millis()).field("memoryBytes", amounts.memory_bytes())
}

fn resources_view(amounts: wire::Quantities) -> View<'static> {
    usage_view(amounts).field("pids", amounts.pids()).field("diskBytes", amounts.disk_bytes())
}
