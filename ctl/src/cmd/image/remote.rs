//! `image pull`, `push` and `search`, and the implicit pulls of `apply`, `run` and `restart`. The
//! registry is contacted by a node, not by the client.

use anyhow::Context;
use dray_api::json::Json;
use dray_client::{CallError, Client, RetryPolicy};
use dray_model::image::is_host;
use dray_proto::rpc::Streaming;
use dray_proto::v1::image_event::Event;
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::{Image, ImageEvent, PullImageRequest, PushImageRequest, SearchImagesRequest};

use super::print_images;
use crate::connection::NO_ATTEMPT_TIMEOUT;
use crate::error::{UsageError, bail_usage};
use crate::output::image_progress::ProgressLine;
use crate::output::{Format, Printer};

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

The target must name a registry. To bring an image from this machine into the cluster, use
`clusterctl image import --local`.";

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

/// Runs `clusterctl image pull`.
pub(super) async fn pull(
    args: &PullArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut images = Vec::new();
    for reference in &args.references {
        let platform = args.platform.clone().unwrap_or_default();
        let node = args.node.clone().unwrap_or_default();
        let request =
            PullImageRequest { name: reference.clone(), if_missing: false, platform, node };
        images.push(pull_one(client, &request, out).await?);
    }
    print_images(out, images, "pulled", args.output)
}

/// Runs `clusterctl image push`.
pub(super) async fn push(
    args: &PushArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let target = args.target.as_ref().unwrap_or(&args.source);
    check_has_registry(target)?;

    let request = PushImageRequest { name: args.source.clone(), target: target.clone() };
    let what = format!("pushing {} from the cluster to {target}", args.source);
    let pushing = async |out: &mut Printer| push_and_follow(client, &request, &what, out).await;
    let image = crate::wait::with_timeout(client, "waiting for the push", out, pushing)
        .await
        .context(what)?;
    print_images(out, vec![image], "pushed", args.output)
}

async fn push_and_follow(
    client: &Client,
    request: &PushImageRequest,
    what: &str,
    out: &mut Printer,
) -> anyhow::Result<Image> {
    let start = async |channel| ImageServiceClient::new(channel).push_image(request.clone()).await;
    let events = client.call(start).await?;
    follow(events, what, out).await
}

/// Runs `clusterctl image search`.
pub(super) async fn search(
    args: &SearchArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let request = SearchImagesRequest { term: args.term.clone(), tags: args.tags };
    let ask = async |channel| ImageServiceClient::new(channel).search_images(request.clone()).await;
    let response = client.call_with(RetryPolicy::FailFast, NO_ATTEMPT_TIMEOUT, ask).await?;
    let found = &response.items;
    match args.output {
        Format::Data(encoding) => out.data(encoding, &Json::of(&response))?,
        Format::Name => {
            for one in found {
                out.line(one.name.escape_debug())?;
            }
        }
        Format::Table | Format::Wide if found.is_empty() => out.note("No results found."),
        Format::Table | Format::Wide => out.table(
            &["NAME", "DESCRIPTION"],
            found.iter().map(|one| vec![one.name.clone(), one.description.clone()]),
        )?,
    }

    Ok(())
}

/// Refuses a name without a host, so that no image is published on Docker Hub by accident.
fn check_has_registry(target: &str) -> Result<(), UsageError> {
    if !target.split_once('/').is_some_and(|(host, _)| is_host(host)) {
        bail_usage!(
            "{target} names no registry; for Docker Hub, push to docker.io/USER/NAME, and for an \
             image on this machine, use `clusterctl image import --local`"
        );
    }
    Ok(())
}

async fn pull_one(
    client: &Client,
    request: &PullImageRequest,
    out: &mut Printer,
) -> anyhow::Result<Image> {
    let what = format!("pulling {}", request.name);
    let events = client
        .call(async |channel| ImageServiceClient::new(channel).pull_image(request.clone()).await)
        .await;
    let pulling = async |out: &mut Printer| follow(events?, &what, out).await;
    crate::wait::with_timeout(client, "waiting for the pull", out, pulling).await.context(what)
}

/// Shows the progress of a pull or push until it completes. `what` prefixes each progress line.
async fn follow(
    mut events: Streaming<ImageEvent>,
    what: &str,
    out: &mut Printer,
) -> anyhow::Result<Image> {
    let mut line = ProgressLine::new(out);
    loop {
        let next = events.message().await.map_err(CallError::from)?;
        match next.context("the scheduler closed the stream unexpectedly; try again")?.event {
            Some(Event::Done(image)) => return Ok(image),
            Some(Event::Note(note)) => line.note(what, &note, out),
            Some(Event::Progress(progress)) => line.update(what, progress, out),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_needs_a_registry() {
        for (target, is_accepted) in
            [("shop:2", false), ("alice/shop:2", false), ("docker.io/alice/shop:2", true)]
        {
            assert_eq!(check_has_registry(target).is_ok(), is_accepted, "{target}");
        }
    }
}
