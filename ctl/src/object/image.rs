//! Display of container images.

use super::{ApiObject, Cells, KindInfo, RpcResult};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes, rfc3339};
use dray_model::image::{name, normalized};
use dray_proto::v1::images_client::ImagesClient;
use dray_proto::v1::{self as wire, DeleteImageRequest, ListRequest};
use serde::Serialize;
use tonic::transport::Channel;

impl ApiObject for wire::Image {
    fn info() -> KindInfo {
        KindInfo {
            names: ["image", "images", "img"],
            columns: &["REFERENCE", "DIGEST", "SIZE", "NODES", "AGE"],
            wide_columns: &["STORED ON"],
            related: &[],
            max_listed: usize::MAX,
            delete: Some(|channel, deletion| {
                let (reference, request_id, validate_only) =
                    (deletion.name, deletion.request_id, deletion.validate_only);
                let request = DeleteImageRequest { reference, request_id, validate_only };
                Box::pin(async move {
                    Ok(ImagesClient::new(channel).delete(request).await?.map(|image| image.reference))
                })
            }),
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = ImagesClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.list(request).await?.map(|all| all.images))
    }

    fn view(&self) -> impl Serialize {
        ImageView {
            reference: &self.reference,
            digest: &self.digest,
            size_bytes: self.size_bytes,
            nodes: &self.nodes,
            imported_at: rfc3339(self.imported_ms),
        }
    }

    fn name(&self) -> String {
        self.reference.clone()
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let digest = self.digest.strip_prefix("sha256:").unwrap_or(&self.digest);
        let former = match name(&self.reference) {
            name if name == self.reference => "",
            name if name == normalized(name) => " (former)",
            _without_tag => " (by digest)",
        };
        let narrow = vec![
            format!("{}{former}", name(&self.reference)),
            digest.chars().take(12).collect(),
            bytes(self.size_bytes),
            self.nodes.len().to_string(),
            age(self.imported_ms, now_ms),
        ];
        (narrow, vec![self.nodes.join(",")])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Reference", self.reference.clone()),
            ("Digest", self.digest.clone()),
            ("Size", bytes(self.size_bytes)),
            ("Nodes", self.nodes.join(", ")),
            ("Imported", timestamp_with_age(self.imported_ms, now_ms)),
        ]))
    }
}

/// The `-o json` and `-o yaml` representation of a container image.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ImageView<'a> {
    reference: &'a str,
    digest: &'a str,
    size_bytes: u64,
    nodes: &'a [String],
    imported_at: String,
}
