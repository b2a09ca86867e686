//! Display of container images.

use super::{ApiObject, Cells, Deletion, KindInfo, RpcResult};
use crate::client::RESPONSE_BYTES_MAX;
use crate::output::View;
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes, rfc3339};
use dray_model::image::{name, normalized};
use dray_proto::v1::images_client::ImagesClient;
use dray_proto::v1::{self as wire, DeleteImageRequest, ListRequest};
use tonic::transport::Channel;

impl ApiObject for wire::Image {
    fn info() -> KindInfo {
        KindInfo {
            names: ["image", "images", "img"],
            columns: &["REFERENCE", "DIGEST", "SIZE", "NODES", "AGE"],
            wide_columns: &["STORED ON"],
            related: &[],
            max_listed: usize::MAX,
            delete: Some(|channel, Deletion { name, request_id, validate_only, .. }| {
                let request = DeleteImageRequest { reference: name, request_id, validate_only };
                Box::pin(async {
                    Ok(ImagesClient::new(channel).delete(request).await?.map(|one| one.reference))
                })
            }),
        }
    }

    async fn list(channel: Channel, request: ListRequest) -> RpcResult<Vec<Self>> {
        let mut client = ImagesClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        Ok(client.list(request).await?.map(|all| all.images))
    }

    fn view(&self) -> View<'_> {
        View::default()
            .field("reference", &self.reference)
            .field("digest", &self.digest)
            .field("sizeBytes", self.size_bytes)
            .field("nodes", &self.nodes)
            .field("importedAt", rfc3339(self.imported_ms))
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
