//! Display of volumes: the persistent storage of tasks.

use super::{ApiObject, Cells, KindInfo, ObjectKind, RpcResult};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes, rfc3339};
use dray_model::MemoryBytes;
use dray_proto::v1::volumes_client::VolumesClient;
use dray_proto::v1::{self as wire, DeleteVolumeRequest, ListRequest};
use serde::Serialize;
use tonic::transport::Channel;

impl ApiObject for wire::Volume {
    fn info() -> KindInfo {
        KindInfo {
            names: ["volume", "volumes", "vol"],
            columns: &["NAME", "SIZE", "USED", "INODES", "NODE", "USED BY", "REPLICA", "AGE"],
            wide_columns: &["DIRECTORY"],
            related: &[],
            max_listed: usize::MAX,
            delete: Some(|channel, deletion| {
                let (name, request_id, validate_only) =
                    (deletion.name, deletion.request_id, deletion.validate_only);
                let request = DeleteVolumeRequest { name, request_id, validate_only };
                Box::pin(async move {
                    Ok(VolumesClient::new(channel).delete(request).await?.map(|volume| volume.name))
                })
            }),
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = VolumesClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.list(request).await?.map(|all| all.volumes))
    }

    fn view(&self) -> impl Serialize {
        VolumeView {
            name: &self.name,
            node: &self.node,
            size_bytes: self.size_bytes,
            task: Some(self.task.as_str()).filter(|task| !task.is_empty()),
            created_at: rfc3339(self.created_ms),
            directory: &self.dir,
            replica: Some(&self.replica_node).filter(|node| !node.is_empty()).map(|node| ReplicaView {
                node,
                at: Some(self.replica_ms).filter(|ms| *ms > 0).map(rfc3339),
                directory: &self.replica_dir,
                in_sync: self.replica_in_sync,
            }),
            retired_replica: self.retired_replica.as_ref().map(|replica| ReplicaView {
                node: &replica.node,
                at: Some(rfc3339(replica.at_ms)),
                directory: &replica.dir,
                in_sync: false,
            }),
            replication_error: &self.replication_error,
            reserved_bytes: self.reserved_bytes,
            usage: self.usage.map(|usage| UsageView {
                size_bytes: usage.size_bytes,
                used_bytes: usage.used_bytes,
                free_bytes: usage.free_bytes,
                used_inodes: usage.used_inodes,
                free_inodes: usage.free_inodes,
            }),
            destination: &self.destination,
            project: &self.project,
        }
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
            self.replica_summary(now_ms),
            age(self.created_ms, now_ms),
        ];
        (narrow, vec![self.dir.clone()])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let used_by = match self.task.as_str() {
            "" => "<none> (retained until deleted)".to_owned(),
            task => task.to_owned(),
        };
        Ok(fields(&[
            ("Name", self.name.clone()),
            ("Size", size(self)),
            ("Reserved", MemoryBytes(self.reserved_bytes).to_string()),
            (
                "Used",
                self.usage.map(|usage| used(usage.used_bytes, usage.free_bytes, bytes)).unwrap_or_default(),
            ),
            (
                "Inodes",
                self.usage
                    .map(|usage| used(usage.used_inodes, usage.free_inodes, |n| n.to_string()))
                    .unwrap_or_default(),
            ),
            ("Node", self.node.clone()),
            ("Migrating to", self.destination.clone()),
            ("Project", self.project.clone()),
            ("Directory", format!("volumes/{} in the node's data directory", self.dir)),
            ("Used by", used_by),
            ("Replica", self.replica_summary(now_ms)),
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
            ObjectKind::Migration
            | ObjectKind::Checkpoint
            | ObjectKind::Image
            | ObjectKind::Secret
            | ObjectKind::Config
            | ObjectKind::Volume
            | ObjectKind::Event => false,
        }
    }
}

/// The `-o json` and `-o yaml` representation of a volume.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct VolumeView<'a> {
    name: &'a str,
    node: &'a str,
    size_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    task: Option<&'a str>,
    created_at: String,
    directory: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    replica: Option<ReplicaView<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retired_replica: Option<ReplicaView<'a>>,
    #[serde(skip_serializing_if = "str::is_empty")]
    replication_error: &'a str,
    reserved_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<UsageView>,
    #[serde(skip_serializing_if = "str::is_empty")]
    destination: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    project: &'a str,
}

/// A volume's space and inode usage.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UsageView {
    size_bytes: u64,
    used_bytes: u64,
    free_bytes: u64,
    used_inodes: u64,
    free_inodes: u64,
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

/// The JSON and YAML representation of a volume replica.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ReplicaView<'a> {
    node: &'a str,
    /// When the volume snapshot that this replica holds was taken. Unset until the first replication
    /// completes.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    directory: &'a str,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    in_sync: bool,
}

/// Formats the location and age of a volume's replicas.
trait ReplicaSummary {
    fn replica_summary(&self, now_ms: u64) -> String;
}

impl ReplicaSummary for wire::Volume {
    fn replica_summary(&self, now_ms: u64) -> String {
        let current = match (self.replica_node.as_str(), self.replica_ms) {
            ("", _) => None,
            (node, 0) => Some(format!("{node}, initializing")),
            (node, _) if self.replica_in_sync => Some(format!("{node}, in sync")),
            (node, ms) => Some(format!("{node}, {} old", age(ms, now_ms))),
        };
        let retired =
            self.retired_replica.iter().map(|one| format!("{}, {} old", one.node, age(one.at_ms, now_ms)));
        let replicas = current.into_iter().chain(retired).collect::<Vec<_>>().join("; ");
        match (self.replication_error.is_empty(), replicas.is_empty()) {
            (true, _) => replicas,
            (false, true) => "none (failing)".into(),
            (false, false) => format!("{replicas} (failing)"),
        }
    }
}
