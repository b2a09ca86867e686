//! `image prune`: deletes the images that nothing uses.

use crate::client::Client;
use crate::cmd::{dry_suffix, request_id};
use crate::error::{CallError, Usage};
use crate::object::{self, Kind};
use crate::output::Out;
use dray_proto::status::details;
use dray_proto::v1::DeleteImageRequest;
use dray_proto::v1::images_client::ImagesClient;

const EXAMPLES: &str = "\
Examples:
  clusterctl image prune --dry-run
  clusterctl image prune --force

Images that a workload or a checkpoint needs stay. An image that you have built or imported may exist
nowhere else, so nothing is deleted without --force.";

/// The arguments of `image prune`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Delete the images
    #[arg(short, long)]
    force: bool,
    /// List the images, change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Runs `image prune`. The schedulers decide for each image whether it is in use.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<()> {
    let validate_only = args.dry_run || !args.force;
    let mut found = false;
    let images = object::list(client, Kind::Image, "").await?;
    // An image with a digest in its name goes by itself when nothing uses it.
    for reference in images.iter().map(|image| image.name()).filter(|name| !name.contains('@')) {
        let request = DeleteImageRequest { reference, request_id: request_id(), validate_only };
        match client.call(async |channel| ImagesClient::new(channel).delete(request.clone()).await).await {
            Err(CallError::Refused(refusal)) if details(&refusal.0).reason == "ImageInUse" => {}
            deleted => {
                out.line(format_args!("image/{} deleted{}", deleted?.reference, dry_suffix(validate_only)))?;
                found = true;
            }
        }
    }
    if !found {
        out.note("There are no unused images.");
    } else if !args.force && !args.dry_run {
        return Err(Usage("nothing was deleted: add --force to delete these images".into()).into());
    }
    Ok(())
}
