//! `image prune`: deletes unused images.

use crate::client::Client;
use crate::cmd::{dry_suffix, request_id};
use crate::error::bail_usage;
use crate::object::{self, ObjectKind};
use crate::output::Printer;
use dray_proto::v1::DeleteImageRequest;
use dray_proto::v1::images_client::ImagesClient;

const EXAMPLES: &str = "\
Examples:
  # List the unused images
  clusterctl image prune --dry-run

  # Delete the unused images
  clusterctl image prune --force

Images in use by a workload or checkpoint are kept. Images that you built or imported may not exist
anywhere else, so nothing is deleted without --force.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Confirm the deletion
    #[arg(short, long)]
    force: bool,
    /// List the unused images without deleting them
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl image prune`. The schedulers decide whether each image is in use.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let validate_only = args.dry_run || !args.force;
    let mut found = false;
    let images = object::list(client, ObjectKind::Image, "").await?;
    // Images referenced by digest are garbage-collected automatically.
    for reference in images.iter().map(|image| image.name()).filter(|name| !name.contains('@')) {
        let request = DeleteImageRequest { reference, request_id: request_id(), validate_only };
        match client.call(async |channel| ImagesClient::new(channel).delete(request.clone()).await).await {
            Err(error) if error.has_reason("ImageInUse") => {}
            deleted => {
                out.line(format_args!("image/{} deleted{}", deleted?.reference, dry_suffix(validate_only)))?;
                found = true;
            }
        }
    }
    if !found {
        out.note("No unused images found.");
    } else if !args.force && !args.dry_run {
        bail_usage!("no images were deleted; use --force to delete the images listed above");
    }
    Ok(())
}
