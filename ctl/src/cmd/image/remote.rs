//! `image pull`, `push` and `search`, and the implicit pulls of `apply`, `run` and `restart`. The registry is
//! contacted by a node, not by the client.

use super::{build, report};
use crate::client::{Client, RetryPolicy};
use crate::error::CallError;
use crate::output::escape::printable;
use crate::output::progress::Spinner;
use crate::output::text::bytes;
use crate::output::{Format, Printer};
use anyhow::Context;
use dray_model::image::{PullPolicy, is_host};
use dray_proto::v1::image_event::Event;
use dray_proto::v1::registries_client::RegistriesClient;
use dray_proto::v1::{CopyImageRequest, Image, ImageEvent, ImageProgress, PullRequest, SearchRequest};
use serde_json::json;
use std::time::{Duration, Instant};
use tonic::Streaming;

/// Interval between the progress lines of an image pull or push when the output isn't a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

const PULL_EXAMPLES: &str = "\
Examples:
  # Pull two images
  clusterctl image pull redis:7 ghcr.io/team/shop:2

  # Pull an image for a specific platform
  clusterctl image pull shop:2 --platform linux/amd64/v3

`apply` and `run` pull missing images automatically. This command also checks whether a tag has been
updated. Running tasks keep their current image until `clusterctl restart`.";

const PUSH_EXAMPLES: &str = "\
Examples:
  # Push an image from the cluster to a registry
  clusterctl image push registry.example.com/shop:2

  # Push to a registry under a different name
  clusterctl image push shop:2 docker.io/alice/shop:2

  # Push an image from this machine to the cluster
  clusterctl image push shop:2

If the target name has no registry host, the image is read from buildah, podman or Docker on this
machine and imported directly into the cluster.";

const SEARCH_EXAMPLES: &str = "\
Examples:
  # Search Docker Hub
  clusterctl image search redis

  # Search another registry
  clusterctl image search registry.example.com/shop

  # List the tags of an image
  clusterctl image search --tags redis";

#[derive(Debug, clap::Args)]
#[command(after_help = PULL_EXAMPLES)]
pub(super) struct PullArgs {
    /// Images to pull, as NAME, NAME:TAG or NAME@DIGEST
    #[arg(required = true, value_name = "REFERENCE")]
    references: Vec<String>,
    /// Platform to pull (default: the baseline variant of the node's architecture)
    #[arg(long, value_name = "OS/ARCH[/VARIANT]")]
    platform: Option<String>,
    /// Node that performs the pull
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = PUSH_EXAMPLES)]
pub(super) struct PushArgs {
    /// Image to push
    source: String,
    /// Name to push the image as (default: SOURCE)
    target: Option<String>,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

#[derive(Debug, clap::Args)]
#[command(after_help = SEARCH_EXAMPLES)]
pub(super) struct SearchArgs {
    /// Search term, matched against image names
    #[arg(value_name = "[HOST/]TERM")]
    term: String,
    /// List the tags of the image with this exact name
    #[arg(long)]
    tags: bool,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Pulls a container's image into the cluster if its pull policy requires it.
pub(crate) async fn ensure_image(
    client: &Client,
    image: &str,
    policy: PullPolicy,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let if_missing = match policy {
        PullPolicy::Never => return Ok(()),
        PullPolicy::IfNotPresent => true,
        PullPolicy::Always => false,
    };
    let request = PullRequest { reference: image.into(), if_missing, ..PullRequest::default() };
    let Err(error) = pull_one(client, &request, out).await else { return Ok(()) };
    match error.downcast_ref::<CallError>() {
        Some(refusal) if refusal.has_reason("NoNodeYet") => {
            out.warning(format_args!(
                "skipped the pull because the cluster has no nodes yet; run `clusterctl image pull {image}` after a node joins"
            ));
        }
        // Drop the context: an unreachable scheduler has nothing to do with the image.
        Some(CallError::Unreachable { .. }) => return Err(error.downcast::<CallError>()?.into()),
        Some(CallError::Refused(_)) | None => return Err(error),
    }
    Ok(())
}

/// Runs `clusterctl image pull`.
pub(super) async fn pull(args: &PullArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let mut images = Vec::new();
    for reference in &args.references {
        let (platform, node) =
            (args.platform.clone().unwrap_or_default(), args.node.clone().unwrap_or_default());
        let request = PullRequest { reference: reference.clone(), if_missing: false, platform, node };
        images.push(pull_one(client, &request, out).await?);
    }
    report(out, images, "pulled", args.output)
}

/// Runs `clusterctl image push`.
pub(super) async fn push(args: &PushArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let target = args.target.as_ref().unwrap_or(&args.source);
    // podman names locally built images `localhost/NAME`, so `localhost` isn't treated as a registry.
    if !target.split_once('/').is_some_and(|(host, _)| is_host(host) && host != "localhost") {
        let image = build::send_local(client, &args.source, target, out).await?;
        return report(out, vec![image], "pushed to the cluster", args.output);
    }
    let request = CopyImageRequest { source: args.source.clone(), target: target.clone() };
    let what = format!("pushing {} from the cluster to {target}", args.source);
    let pushing = async |out: &mut Printer| {
        let events =
            client.call(async |channel| RegistriesClient::new(channel).push(request.clone()).await).await?;
        follow(events, &what, out).await
    };
    let image =
        crate::wait::with_timeout(client, "waiting for the push", out, pushing).await.context(what)?;
    report(out, vec![image], "pushed from the cluster", args.output)
}

/// Runs `clusterctl image search`.
pub(super) async fn search(args: &SearchArgs, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let request = SearchRequest { term: args.term.clone(), tags: args.tags };
    let ask = async |channel| RegistriesClient::new(channel).search(request.clone()).await;
    let found = client.call_with(RetryPolicy::FailFast, None, ask).await?.results;
    let items: Vec<_> =
        found.iter().map(|one| json!({ "name": one.name, "description": one.description })).collect();
    match args.output {
        Format::Data(encoding) => out.data(encoding, &json!({ "items": items }))?,
        Format::Name => found.iter().try_for_each(|one| out.line(one.name.escape_debug()))?,
        Format::Table | Format::Wide if found.is_empty() => out.note("No results found."),
        Format::Table | Format::Wide => {
            out.table(&["NAME", "DESCRIPTION"], found.into_iter().map(|one| vec![one.name, one.description]))?
        }
    }
    Ok(())
}

async fn pull_one(client: &Client, request: &PullRequest, out: &mut Printer) -> anyhow::Result<Image> {
    let what = format!("pulling {}", request.reference);
    let events =
        client.call(async |channel| RegistriesClient::new(channel).pull(request.clone()).await).await;
    let pulling = async |out: &mut Printer| follow(events?, &what, out).await;
    crate::wait::with_timeout(client, "waiting for the pull", out, pulling).await.context(what)
}

/// Shows the progress of a pull or push until it completes. `what` prefixes each progress line.
async fn follow(mut events: Streaming<ImageEvent>, what: &str, out: &mut Printer) -> anyhow::Result<Image> {
    let mut line = Spinner::new(out);
    let mut next_line = Instant::now();
    loop {
        let next = events.message().await.map_err(CallError::from)?;
        match next.context("the scheduler closed the stream unexpectedly; try again")?.event {
            Some(Event::Done(image)) => return Ok(image),
            Some(Event::Note(note)) => line.print_above(out, &format!("{what}: {}", printable(&note, ""))),
            Some(Event::Progress(ImageProgress { total_bytes: 0, .. })) => {
                line.set_message(out, format!("{what}: contacting the registry"))
            }
            Some(Event::Progress(ImageProgress { done_bytes, total_bytes }))
                if out.is_live() || done_bytes == total_bytes || Instant::now() >= next_line =>
            {
                line.set_message(out, format!("{what}: {} of {}", bytes(done_bytes), bytes(total_bytes)));
                next_line = Instant::now() + PROGRESS_LINE_INTERVAL;
            }
            Some(Event::Progress(_)) | None => {}
        }
    }
}
