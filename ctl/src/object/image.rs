//! Display of container images.

use dray_api::Object as _;
use dray_model::image::{name, normalized};
use dray_proto::v1 as wire;
use dray_proto::v1::image_service_client::ImageServiceClient;

use super::{ApiObject, Cells, KindInfo, Namespacing};
use crate::output::describe::{fields, timestamp_with_age};
use crate::output::text::{age, bytes};

impl ApiObject for wire::Image {
    fn info() -> KindInfo {
        KindInfo {
            names: ["image", "images", "img"],
            columns: &["REFERENCE", "DIGEST", "SIZE", "NODES", "AGE"],
            wide_columns: &["STORED ON"],
            related: &[],
            max_listed: usize::MAX,
            delete: deletion!(ImageServiceClient::delete_image(DeleteImageRequest)),
        }
    }

    fn namespacing() -> Namespacing {
        Namespacing::None
    }

    fn cells(&self, now_ms: u64) -> Cells {
        let digest = self.digest.strip_prefix("sha256:").unwrap_or(&self.digest);
        let former = match name(self.name()) {
            name if name == self.name() => "",
            name if name == normalized(name) => " (former)",
            _without_tag => " (by digest)",
        };

        let narrow = vec![
            format!("{}{former}", name(self.name())),
            digest.chars().take(12).collect(),
            bytes(self.size_bytes),
            self.nodes.len().to_string(),
            age(self.created_ms(), now_ms),
        ];
        (narrow, vec![self.nodes.join(",")])
    }

    fn describe(&self, now_ms: u64) -> anyhow::Result<String> {
        Ok(fields(&[
            ("Reference", self.name().into()),
            ("Digest", self.digest.clone()),
            ("Size", bytes(self.size_bytes)),
            ("Nodes", self.nodes.join(", ")),
            ("Imported", timestamp_with_age(self.created_ms(), now_ms)),
        ]))
    }
}
