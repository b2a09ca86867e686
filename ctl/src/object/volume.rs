//! Display of volumes: the persistent storage of tasks.

use dray_api::Object as _;
use dray_model::ids::TaskId;
use dray_model::{MemoryBytes, namespace};
use dray_proto::time::WireTime;
use dray_proto::v1 as wire;
use dray_proto::v1::volume_service_client::VolumeServiceClient;

use super::{ApiObject, Cells, KindInfo, ObjectKind};
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes};

impl ApiObject for wire::Volume {
    fn info() -> KindInfo {
        KindInfo {
            names: ["volume", "volumes", "vol"],
            columns: &["NAME", "SIZE", "USED", "INODES", "NODE", "USED BY", "REPLICA", "AGE"],
            wide_columns: &["DIRECTORY"],
            related: &[],
            max_listed: usize::MAX,
            delete: deletion!(VolumeServiceClient::delete_volume(DeleteVolumeRequest)),
        }
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let narrow = vec![
            self.name().into(),
            size(self),
            self.usage
                .map(|usage| used(usage.used_bytes, usage.free_bytes, bytes))
                .unwrap_or_default(),
            self.usage
                .map(|usage| percent(usage.used_inodes, usage.free_inodes))
                .unwrap_or_default(),
            self.node.clone(),
            self.task.clone(),
            replica_summary(self, now_ms),
            age(self.created_ms(), now_ms),
        ];

        (narrow, vec![self.directory.clone()])
    }

    fn remark(&self, _now_ms: u64) -> String {
        let replication = self.replication.as_ref();
        replication.map_or(&self.replication_error, |summary| &summary.message).clone()
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let used_by = match self.task.as_str() {
            "" => "<none> (retained until deleted)".to_owned(),
            task => task.to_owned(),
        };
        let space = self.usage.map(|usage| used(usage.used_bytes, usage.free_bytes, bytes));
        let inodes =
            self.usage.map(|usage| used(usage.used_inodes, usage.free_inodes, |n| n.to_string()));

        Ok(fields(&[
            ("Name", self.name().into()),
            ("Size", size(self)),
            ("Reserved", MemoryBytes(self.reserved_bytes).to_string()),
            ("Used", space.unwrap_or_default()),
            ("Inodes", inodes.unwrap_or_default()),
            ("Node", self.node.clone()),
            ("Migrating to", self.destination.clone()),
            ("Project", self.project.clone()),
            ("Directory", format!("volumes/{} in the node's data directory", self.directory)),
            ("Used by", used_by),
            ("Replica", replica_summary(self, now_ms)),
            ("Replication error", self.remark(now_ms)),
            (
                "Bases",
                self.bases
                    .iter()
                    .map(|base| base_summary(base, now_ms))
                    .collect::<Vec<_>>()
                    .join("; "),
            ),
            ("Created", timestamp_with_age(self.created_ms(), now_ms)),
        ]))
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        let (task, _) = self.name().split_once('/').unwrap_or_default();
        match kind {
            ObjectKind::Task => task == name,
            ObjectKind::Node => self.node == name,
            ObjectKind::Workload => {
                task.parse::<TaskId>().is_ok_and(|task| task.workload.as_str() == name)
            }
            ObjectKind::Namespace => namespace::of(task) == name,
            _ => false,
        }
    }
}

/// Formats a volume's size, followed by the requested size if an expansion is pending.
fn size(volume: &wire::Volume) -> String {
    let wanted = MemoryBytes(volume.size_bytes);
    match volume.usage.filter(|usage| usage.size_bytes < wanted.0) {
        Some(usage) => format!("{} ({wanted} pending)", MemoryBytes(usage.size_bytes)),
        None => wanted.to_string(),
    }
}

fn used(used: u64, free: u64, text: fn(u64) -> String) -> String {
    format!("{} ({})", text(used), percent(used, free))
}

/// Formats usage as a percentage, rounded up like `df`.
fn percent(used: u64, free: u64) -> String {
    format!("{}%", used.saturating_mul(100).div_ceil(used.saturating_add(free).max(1)))
}

/// Formats the location and age of a volume's replicas.
fn replica_summary(volume: &wire::Volume, now_ms: u64) -> String {
    let current = volume.replica.as_ref().map(|replica| match (&replica.node, replica.at.ms()) {
        (node, 0) => format!("{node}, initializing"),
        (node, _) if replica.in_sync => format!("{node}, in sync"),
        (node, ms) => format!("{node}, {} old", age(ms, now_ms)),
    });

    let retired =
        volume.retired_replica.as_ref().map(|replica| match (&replica.node, replica.at.ms()) {
            (node, 0) => format!("{node}, missing"),
            (node, ms) => format!("{node}, {} old", age(ms, now_ms)),
        });
    let replicas = current.into_iter().chain(retired).collect::<Vec<_>>().join("; ");

    match volume.replication.as_ref().filter(|summary| !summary.message.is_empty()) {
        None => replicas,
        Some(problem) if replicas.is_empty() => format!("none ({})", problem.status.to_lowercase()),
        Some(problem) => format!("{replicas} ({})", problem.status.to_lowercase()),
    }
}

fn base_summary(base: &wire::VolumeBase, now_ms: u64) -> String {
    match base.unused_since.ms() {
        0 => format!("{}, being updated", base.node),
        ms => format!("{}, {} old", base.node, age(ms, now_ms)),
    }
}
