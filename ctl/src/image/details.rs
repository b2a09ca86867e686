//! Fetches and reads an image's OCI manifest and configuration.

use dray_api::Object as _;
use dray_client::{Client, RESPONSE_BYTES_MAX};
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::{Image, InspectImageRequest};
use serde::Serialize;
use serde_json::Value;

use crate::output::describe::fields;
use crate::output::text::bytes;

/// An image with its OCI manifest and configuration.
pub(crate) struct ImageDetails {
    pub(crate) image: Image,
    pub(crate) manifest: Value,
    pub(crate) configuration: Value,
}

/// One entry in a container image's build history.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HistoryEntry {
    /// Digest of the layer, or empty if the build step changed no files.
    pub(crate) layer: String,
    pub(crate) size_bytes: u64,
    pub(crate) created_at: String,
    pub(crate) created_by: String,
}

impl ImageDetails {
    /// Fetches a container image's OCI manifest and configuration from a node that has the image.
    pub(crate) async fn get(client: &Client, reference: &str) -> anyhow::Result<ImageDetails> {
        let ask = async |channel| {
            let mut images =
                ImageServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
            images.inspect_image(InspectImageRequest { name: reference.into() }).await
        };
        let response = client.call(ask).await?;

        Ok(ImageDetails {
            image: response.image.unwrap_or_default(),
            manifest: serde_json::from_str(&response.manifest)?,
            configuration: serde_json::from_str(&response.configuration)?,
        })
    }

    /// Whether the container image's build history has an entry for every layer.
    pub(crate) fn has_full_history(&self) -> bool {
        items(&self.configuration["history"]).iter().filter(|step| has_layer(step)).count()
            == items(&self.manifest["layers"]).len()
    }

    /// Returns the container image's build history, newest first. Layers without a history entry
    /// are assumed to be the bottom (oldest) ones.
    pub(crate) fn history(&self) -> Vec<HistoryEntry> {
        let mut layers = items(&self.manifest["layers"]).iter().rev();
        let mut steps = Vec::new();
        for entry in items(&self.configuration["history"]).iter().rev() {
            let layer = if has_layer(entry) { layers.next() } else { None };
            steps.push(history_entry(entry, layer.unwrap_or(&Value::Null)));
        }

        steps.extend(layers.map(|layer| history_entry(&Value::Null, layer)));
        steps
    }

    pub(crate) fn describe(&self) -> String {
        let image = &self.image;
        let configuration = &self.configuration;
        let run_config = &self.configuration["config"];

        fields(&[
            ("Reference", image.name().into()),
            ("Digest", image.digest.clone()),
            ("Size", bytes(image.size_bytes)),
            ("Layers", items(&self.manifest["layers"]).len().to_string()),
            ("Nodes", image.nodes.join(", ")),
            (
                "Platform",
                format!("{}/{}", text(&configuration["os"]), text(&configuration["architecture"])),
            ),
            ("Created", text(&configuration["created"])),
            ("Entrypoint", text(&run_config["Entrypoint"])),
            ("Command", text(&run_config["Cmd"])),
            ("User", text(&run_config["User"])),
            ("Working dir", text(&run_config["WorkingDir"])),
            ("Environment", text(&run_config["Env"])),
            ("Ports", keys(&run_config["ExposedPorts"])),
            ("Volumes", keys(&run_config["Volumes"])),
            ("Healthcheck", text(&run_config["Healthcheck"]["Test"])),
            ("Labels", text(&run_config["Labels"])),
        ])
    }
}

fn history_entry(entry: &Value, layer: &Value) -> HistoryEntry {
    HistoryEntry {
        layer: text(&layer["digest"]),
        size_bytes: layer["size"].as_u64().unwrap_or_default(),
        created_at: text(&entry["created"]),
        created_by: text(&entry["created_by"]),
    }
}

fn keys(map: &Value) -> String {
    let Some(map) = map.as_object() else { return String::new() };
    map.keys().map(String::as_str).collect::<Vec<_>>().join(", ")
}

fn has_layer(step: &Value) -> bool {
    step["empty_layer"] != true
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

fn text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn history_pairs_layers_with_steps() {
        let documents = ImageDetails {
            image: Image::default(),
            manifest: json!({ "layers": [{ "digest": "base" }, { "digest": "top" }] }),
            configuration: json!({ "history": [{ "created_by": "RUN" }, { "created_by": "CMD", "empty_layer": true }] }),
        };

        let steps: Vec<_> = documents
            .history()
            .iter()
            .map(|step| format!("{}:{}", step.created_by, step.layer))
            .collect();
        assert_eq!(steps, ["CMD:", "RUN:top", ":base"]);

        assert!(!documents.has_full_history());
    }
}
