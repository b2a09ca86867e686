//! `image inspect` and `image history`: print an image's OCI manifest and configuration.

use dray_api::Object as _;
use dray_client::Client;
use serde_json::json;

use crate::image::details::{HistoryEntry, ImageDetails};
use crate::output::text::bytes;
use crate::output::{Format, Printer};

/// Number of characters of a build command that `image history` shows without `-o wide`. It leaves
/// part of a wide terminal for the other columns.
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

    match args.output {
        Format::Data(encoding) => out.data(encoding, &json!({ "items": steps }))?,
        Format::Name => {
            for step in steps.iter().filter(|step| !step.layer.is_empty()) {
                out.line(&step.layer)?;
            }
        }
        Format::Table | Format::Wide => {
            let width = if args.output == Format::Wide { usize::MAX } else { COMMAND_WIDTH };
            let rows = steps.iter().map(|step| history_row(step, width));
            out.table(&["LAYER", "SIZE", "CREATED", "CREATED BY"], rows)?;
        }
    }

    Ok(())
}

fn history_row(step: &HistoryEntry, command_width: usize) -> Vec<String> {
    vec![
        cell(step.layer.trim_start_matches("sha256:"), 12),
        bytes(step.size_bytes),
        cell(&step.created_at, "2000-01-01".len()),
        cell(&step.created_by, command_width),
    ]
}

fn cell(text: &str, width: usize) -> String {
    if text.is_empty() { "-".into() } else { text.chars().take(width).collect() }
}
