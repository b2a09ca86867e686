//! `image prune`: deletes unused images.

use dray_api::Object as _;
use dray_client::{Client, Selection, request_id};
use dray_proto::status::Reason;
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::{DeleteImageRequest, Image};

use crate::error::bail_usage;
use crate::output::Printer;
use crate::output::text::dry_suffix;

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
    // Without `--force`, the command lists what it would delete, and then fails.
    let validate_only = args.dry_run || !args.force;
    let mut found_unused = false;
    let images = client.list::<Image>(&Selection::default()).await?;
    // Images referenced by digest are garbage-collected automatically.
    for name in images.iter().map(Image::name).filter(|name| !name.contains('@')) {
        let request = DeleteImageRequest {
            name: name.into(),
            request_id: request_id(),
            validate_only,
            ..Default::default()
        };

        let delete =
            async |channel| ImageServiceClient::new(channel).delete_image(request.clone()).await;
        match client.call(delete).await {
            Ok(image) => {
                let dry = dry_suffix(validate_only);
                out.line(format_args!("image/{} deleted{dry}", image.name()))?;
                found_unused = true;
            }
            Err(error) if error.has_reason(Reason::InUse) => {}
            Err(error) => return Err(error.into()),
        }
    }

    if !found_unused {
        out.note("No unused images found.");
    } else if !args.force && !args.dry_run {
        bail_usage!("no images were deleted; use --force to delete the images listed above");
    }

    Ok(())
}
