//! Display of volumes: the persistent storage of tasks.

use super::{ApiObject, Cells, Deletion, KindInfo, ObjectKind, RpcResult};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::View;
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes, if_known, rfc3339};
use dray_model::MemoryBytes;
use dray_proto::v1::volumes_client::VolumesClient;
use dray_proto::v1::{self as wire, DeleteVolumeRequest, ListRequest};
use tonic::transport::Channel;

impl ApiObject for wire::Volume {
    fn info() -> KindInfo {
        KindInfo {
            names: ["volume", "volumes", "vol"],
            columns: &["NAME", "SIZE", "USED", "INODES", "NODE", "USED BY", "REPLICA", "AGE"],
            wide_columns: &["DIRECTORY"],
            related: &[],
            max_listed: usize::MAX,
            delete: Some(|channel, Deletion { name, request_id, validate_only, .. }| {
                let request = DeleteVolumeRequest { name, request_id, validate_only };
                Box::pin(async { Ok(VolumesClient::new(channel).delete(request).await?.map(|one| one.name)) })
            }),
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = VolumesClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.list(request).await?.map(|all| all.volumes))
    }

    fn view(&self) -> View<'_> {
        let retired = self.retired_replica.as_ref().map(|one| {
            View::default()
                .field("node", &one.node)
                .field("at", rfc3339(one.at_ms))
                .field("directory", &one.dir)
        });
        View::default()
            .field("name", &self.name)
            .field("node", &self.node)
            .field("sizeBytes", self.size_bytes)
            .omit_empty("task", &self.task)
            .field("createdAt", rfc3339(self.created_ms))
            .field("directory", &self.dir)
            .optional("replica", (!self.replica_node.is_empty()).then(|| replica_view(self)))
            .optional("retiredReplica", retired)
            .omit_empty("replicationError", &self.replication_error)
            .field("reservedBytes", self.reserved_bytes)
            .optional("usage", self.usage.map(usage_view))
            .omit_empty("destination", &self.destination)
            .omit_empty("project", &self.project)
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let narrow = vec![
            self.name.clone(),
            size(self),
            self.usage.map(|usage| used(usage.used_bytes, usage.free_bytes, bytes)).unwrap_or_default(),
            self.usage.map(|usage| percent(usage.used_inodes, usage.free_inodes)).unwrap_or_default(),
            self.node.clone(),
            self.task.clone(),
            replica_summary(self, now_ms),
            age(self.created_ms, now_ms),
        ];
        (narrow, vec![self.dir.clone()])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let used_by = match self.task.as_str() {
            "" => "<none> (retained until deleted)".to_owned(),
            task => task.to_owned(),
        };
        let space = self.usage.map(|usage| used(usage.used_bytes, usage.free_bytes, bytes));
        let inodes = self.usage.map(|usage| used(usage.used_inodes, usage.free_inodes, |n| n.to_string()));
        Ok(fields(&[
            ("Name", self.name.clone()),
            ("Size", size(self)),
            ("Reserved", MemoryBytes(self.reserved_bytes).to_string()),
            ("Used", space.unwrap_or_default()),
            ("Inodes", inodes.unwrap_or_default()),
            ("Node", self.node.clone()),
            ("Migrating to", self.destination.clone()),
            ("Project", self.project.clone()),
            ("Directory", format!("volumes/{} in the node's data directory", self.dir)),
            ("Used by", used_by),
            ("Replica", replica_summary(self, now_ms)),
            ("Replication error", self.replication_error.clone()),
            ("Created", timestamp_with_age(self.created_ms, now_ms)),
        ]))
    }

    fn is_part_of(&self, kind: ObjectKind, name: &str) -> bool {
        let (task, _) = self.name.split_once('/').unwrap_or_default();
        match kind {
            ObjectKind::Task => task == name,
            ObjectKind::Node => self.node == name,
            ObjectKind::Workload => task.rsplit_once('-').is_some_and(|(workload, _)| workload == name),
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
    let current = match (volume.replica_node.as_str(), volume.replica_ms) {
        ("", _) => None,
        (node, 0) => Some(format!("{node}, initializing")),
        (node, _) if volume.replica_in_sync => Some(format!("{node}, in sync")),
        (node, ms) => Some(format!("{node}, {} old", age(ms, now_ms))),
    };
    let retired =
        volume.retired_replica.iter().map(|one| format!("{}, {} old", one.node, age(one.at_ms, now_ms)));
    let replicas = current.into_iter().chain(retired).collect::<Vec<_>>().join("; ");
    match (volume.replication_error.is_empty(), replicas.is_empty()) {
        (true, _) => replicas,
        (false, true) => "none (failing)".into(),
        (false, false) => format!("{replicas} (failing)"),
    }
}

/// A volume's replica. `at` is the time of the snapshot that it holds, and is omitted until the first
/// replication completes.
fn replica_view(volume: &wire::Volume) -> View<'_> {
    View::default()
        .field("node", &volume.replica_node)
        .omit_empty("at", &if_known(volume.replica_ms, rfc3339))
        .field("directory", &volume.replica_dir)
        .omit_empty("inSync", &volume.replica_in_sync)
}

fn usage_view(usage: wire::VolumeUsage) -> View<'static> {
    View::default()
        .field("sizeBytes", usage.size_bytes)
        .field("usedBytes", usage.used_bytes)
        .field("freeBytes", usage.free_bytes)
        .field("usedInodes", usage.used_inodes)
        .field("freeInodes", usage.free_inodes)
}
