//! Volumes: what tasks must not lose.

use super::{Answer, ApiObject, Cells, Facts, Kind};
use crate::client::ANSWER_BYTES;
use crate::output::describe::{fields, when};
use crate::output::text::{age, rfc3339};
use dray_model::MemoryBytes;
use dray_proto::v1::volumes_client::VolumesClient;
use dray_proto::v1::{self as wire, DeleteVolumeRequest, ListRequest};
use serde::Serialize;
use tonic::transport::Channel;

impl ApiObject for wire::Volume {
    fn facts() -> Facts {
        Facts {
            names: ["volume", "volumes", "vol"],
            columns: &["NAME", "SIZE", "NODE", "USED BY", "COPY", "AGE"],
            wide_columns: &["DIRECTORY"],
            parts: &[],
            latest: usize::MAX,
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

    async fn list(channel: Channel, request: ListRequest) -> Answer<Vec<Self>> {
        let mut client = VolumesClient::new(channel).max_decoding_message_size(ANSWER_BYTES);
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
            copy: Some(&self.copy_node).filter(|node| !node.is_empty()).map(|node| CopyView {
                node,
                at: Some(self.copy_ms).filter(|ms| *ms > 0).map(rfc3339),
                directory: &self.copy_dir,
            }),
        }
    }

    fn name(&self) -> String {
        self.name.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let narrow = vec![
            self.name.clone(),
            MemoryBytes(self.size_bytes).to_string(),
            self.node.clone(),
            self.task.clone(),
            self.copy(now_ms),
            age(self.created_ms, now_ms),
        ];
        (narrow, vec![self.dir.clone()])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        let used_by = match self.task.as_str() {
            "" => "no task; it is kept until somebody deletes it".to_owned(),
            task => task.to_owned(),
        };
        Ok(fields(&[
            ("Name", self.name.clone()),
            ("Size", MemoryBytes(self.size_bytes).to_string()),
            ("Node", self.node.clone()),
            ("Directory", format!("volumes/{} in the node's data directory", self.dir)),
            ("Used by", used_by),
            ("Second copy", self.copy(now_ms)),
            ("Created", when(self.created_ms, now_ms)),
        ]))
    }

    fn is_part_of(&self, kind: Kind, name: &str) -> bool {
        let (task, _) = self.name.split_once('/').unwrap_or_default();
        match kind {
            Kind::Task => task == name,
            Kind::Node => self.node == name,
            Kind::Workload => task.rsplit_once('-').is_some_and(|(workload, _)| workload == name),
            Kind::Migration
            | Kind::Checkpoint
            | Kind::Image
            | Kind::Secret
            | Kind::Config
            | Kind::Volume
            | Kind::Event => false,
        }
    }
}

/// What `-o json` and `-o yaml` show of a volume.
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
    copy: Option<CopyView<'a>>,
}

/// The second copy of a volume.
#[derive(Serialize)]
struct CopyView<'a> {
    node: &'a str,
    /// Not set as long as there is nothing yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<String>,
    directory: &'a str,
}

/// Says where the second copy of a volume is, and how old.
trait Copied {
    fn copy(&self, now_ms: u64) -> String;
}

impl Copied for wire::Volume {
    fn copy(&self, now_ms: u64) -> String {
        match (self.copy_node.as_str(), self.copy_ms) {
            ("", _) => String::new(),
            (node, 0) => format!("{node}, is being made"),
            (node, ms) => format!("{node}, {} old", age(ms, now_ms)),
        }
    }
}
