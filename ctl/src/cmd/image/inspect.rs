//! `image inspect` and `image history`: print an image's OCI manifest and configuration.

use dray_api::Object as _;
use dray_client::{Client, RESPONSE_BYTES_MAX};
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::{Image, InspectImageRequest};
use serde::Serialize;
use serde_json::{Value, json};

use crate::output::describe::fields;
use crate::output::text::bytes;
use crate::output::{Format, Printer};

/// Number of characters of a build command that `image history` shows without `-o wide`.
const COMMAND_WIDTH: usize = 70;

/// Arguments shared by `image inspect` and `image history`.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Image name
    reference: String,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// An image with its OCI manifest and configuration.
pub(super) struct ImageDetails {
    image: Image,
    manifest: Value,
    configuration: Value,
}

/// One entry in a container image's build history.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct HistoryEntry {
    /// Digest of the layer, or empty if the build step changed no files.
    layer: String,
    size_bytes: u64,
    created_at: String,
    created_by: String,
}

/// Runs `clusterctl image inspect`.
pub(super) async fn inspect(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let documents = ImageDetails::get(client, &args.reference).await?;
    let ImageDetails { image, manifest, configuration } = &documents;
    let all = json!({
        "reference": image.name(),
        "digest": image.digest,
        "sizeBytes": image.size_bytes,
        "nodes": image.nodes,
        "manifest": manifest,
        "configuration": configuration,
    });

    match args.output {
        Format::Data(encoding) => out.data(encoding, &all),
        Format::Name => Ok(out.line(format_args!("image/{}", image.name()))?),
        Format::Table | Format::Wide => Ok(out.bytes(documents.describe().as_bytes())?),
    }
}

/// Runs `clusterctl image history`.
pub(super) async fn history(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let steps = ImageDetails::get(client, &args.reference).await?.history();
    let width = if args.output == Format::Wide { usize::MAX } else { COMMAND_WIDTH };
    let cut = |text: &str, width| {
        if text.is_empty() { "-".into() } else { text.chars().take(width).collect() }
    };

    let row = |step: &HistoryEntry| {
        let layer = cut(step.layer.trim_start_matches("sha256:"), 12);
        vec![
            layer,
            bytes(step.size_bytes),
            cut(&step.created_at, "2000-01-01".len()),
            cut(&step.created_by, width),
        ]
    };

    match args.output {
        Format::Data(encoding) => out.data(encoding, &json!({ "items": steps })),
        Format::Name => Ok(steps
            .iter()
            .filter(|step| !step.layer.is_empty())
            .try_for_each(|step| out.line(&step.layer))?),
        Format::Table | Format::Wide => {
            Ok(out.table(&["LAYER", "SIZE", "CREATED", "CREATED BY"], steps.iter().map(row))?)
        }
    }
}

impl ImageDetails {
    /// Fetches a container image's OCI manifest and configuration from a node that has the image.
    pub(super) async fn get(client: &Client, reference: &str) -> anyhow::Result<ImageDetails> {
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
    pub(super) fn has_full_history(&self) -> bool {
        items(&self.configuration["history"]).iter().filter(|step| has_layer(step)).count()
            == items(&self.manifest["layers"]).len()
    }

    /// Returns the container image's build history, newest first. Layers without a history entry
    /// are assumed to be the bottom (oldest) ones.
    fn history(&self) -> Vec<HistoryEntry> {
        let step = |entry: &Value, layer: &Value| HistoryEntry {
            layer: text(&layer["digest"]),
            size_bytes: layer["size"].as_u64().unwrap_or_default(),
            created_at: text(&entry["created"]),
            created_by: text(&entry["created_by"]),
        };

        let mut layers = items(&self.manifest["layers"]).iter().rev();
        let mut steps = Vec::new();
        for entry in items(&self.configuration["history"]).iter().rev() {
            let layer = if has_layer(entry) { layers.next() } else { None };
            steps.push(step(entry, layer.unwrap_or(&Value::Null)));
        }

        steps.extend(layers.map(|layer| step(&Value::Null, layer)));
        steps
    }

    fn describe(&self) -> String {
        let image = &self.image;
        let all = &self.configuration;
        let config = &self.configuration["config"];
        let keys = |map: &Value| {
            map.as_object()
                .into_iter()
                .flatten()
                .map(|(key, _)| key.as_str())
                .collect::<Vec<_>>()
                .join(", ")
        };

        fields(&[
            ("Reference", image.name().into()),
            ("Digest", image.digest.clone()),
            ("Size", bytes(image.size_bytes)),
            ("Layers", items(&self.manifest["layers"]).len().to_string()),
            ("Nodes", image.nodes.join(", ")),
            ("Platform", format!("{}/{}", text(&all["os"]), text(&all["architecture"]))),
            ("Created", text(&all["created"])),
            ("Entrypoint", text(&config["Entrypoint"])),
            ("Command", text(&config["Cmd"])),
            ("User", text(&config["User"])),
            ("Working dir", text(&config["WorkingDir"])),
            ("Environment", text(&config["Env"])),
            ("Ports", keys(&config["ExposedPorts"])),
            ("Volumes", keys(&config["Volumes"])),
            ("Healthcheck", text(&config["Healthcheck"]["Test"])),
            ("Labels", text(&config["Labels"])),
        ])
    }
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
