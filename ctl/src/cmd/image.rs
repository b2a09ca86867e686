//! `clusterctl image`: dispatches the subcommands that manage container images, and implements
//! `import`, `list`, `tag` and `delete`.

mod commit;
mod dockerfile;
mod export;
mod inspect;
mod prune;
mod remote;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Subcommand;
use dray_api::Object as _;
use dray_client::Client;
use dray_proto::v1::image_service_client::ImageServiceClient;
use dray_proto::v1::{Image, TagImageRequest};

use super::style;
use crate::deletion::{self, DeleteOptions};
use crate::error::bail_usage;
use crate::image::{build, import};
use crate::listing;
use crate::object::{Object, ObjectKind, ObjectSelection};
use crate::output::text::bytes;
use crate::output::{Format, Printer, Scope};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const IMPORT_EXAMPLES: &str = "\
Examples:
  # Import an archive
  clusterctl image import redis.tar

  # Import an image that buildah, podman or Docker has on this machine
  clusterctl image import --local shop:2

  # Create an image from a root filesystem
  clusterctl image import rootfs.tar.gz --name base:1

FILE is a tar archive written by `docker save`, or containing an OCI image layout or a root
filesystem. --name is required only for a root filesystem.";

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl image list
  clusterctl image list -o wide";

const TAG_EXAMPLES: &str = "\
Examples:
  clusterctl image tag shop:2 registry.example.com/shop:stable";

const INSPECT_EXAMPLES: &str = "\
Examples:
  # Show a summary of an image
  clusterctl image inspect redis:7

  # Print the full image manifest and configuration
  clusterctl image inspect redis:7 -o json";

const HISTORY_EXAMPLES: &str = "\
Examples:
  # Show the history of an image
  clusterctl image history redis:7

  # Do not truncate the commands
  clusterctl image history redis:7 -o wide";

const DELETE_EXAMPLES: &str = "\
Examples:
  clusterctl image delete redis:7
  clusterctl image delete app:1 app:2 --dry-run

The image is removed from all nodes. An image in use by a workload or checkpoint cannot be deleted.
If you import a new image under the same name, the old one is garbage-collected once it is unused.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Build an image from a Dockerfile and import it into the cluster
    Build(dockerfile::Args),
    /// Create an image from a container's changes
    Commit(commit::Args),
    /// Pull images from a registry
    Pull(remote::PullArgs),
    /// Push an image from the cluster to a registry
    Push(remote::PushArgs),
    /// Search a registry for images
    Search(remote::SearchArgs),
    /// Create a tag TARGET that refers to the image SOURCE
    #[command(after_help = TAG_EXAMPLES)]
    Tag {
        /// Existing image
        source: String,
        /// New image name and tag
        target: String,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Display detailed information about an image
    #[command(after_help = INSPECT_EXAMPLES)]
    Inspect(inspect::Args),
    /// Show the layers and build history of an image
    #[command(after_help = HISTORY_EXAMPLES)]
    History(inspect::Args),
    /// Delete unused images
    Prune(prune::Args),
    /// Export an image to a tar archive
    Export(export::Args),
    /// Import an image from a tar archive, or from buildah, podman or Docker
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// Archive to import
        #[arg(value_name = "FILE", required_unless_present = "local")]
        file: Option<PathBuf>,
        /// Import this image from buildah, podman or Docker on this machine
        #[arg(long, value_name = "REFERENCE", conflicts_with = "file")]
        local: Option<String>,
        /// Image name, overriding the names in the archive
        #[arg(long, value_name = "REFERENCE", default_value = "", hide_default_value = true)]
        name: String,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// List images
    #[command(after_help = LIST_EXAMPLES, visible_alias = "ls")]
    List {
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Delete images
    #[command(after_help = DELETE_EXAMPLES, visible_alias = "rm")]
    Delete {
        /// Images to delete
        #[arg(required = true, value_name = "REFERENCE")]
        references: Vec<String>,
        /// Validate the request without making changes
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs a `clusterctl image` subcommand.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Build(args) => dockerfile::run(args, client, out).await?,
        Command::Commit(args) => return commit::run(args, client, out).await,
        Command::Pull(args) => remote::pull(args, client, out).await?,
        Command::Push(args) => remote::push(args, client, out).await?,
        Command::Search(args) => remote::search(args, client, out).await?,
        Command::Inspect(args) => inspect::inspect(args, client, out).await?,
        Command::History(args) => inspect::history(args, client, out).await?,
        Command::Prune(args) => prune::run(args, client, out).await?,
        Command::Export(args) => return export::run(args, client, out).await,
        Command::Tag { source, target, output } => {
            let image = tag(client, source, target).await?;
            print_images(out, vec![image], "tagged", *output)?;
        }
        Command::Import { file, local, name, output } => {
            let images = match (file, local) {
                (Some(file), _) => import(client, file, name, out).await?,
                (None, Some(source)) => {
                    // Without `--name`, the image keeps its local name.
                    let name = if name.is_empty() { source } else { name };
                    vec![build::import_local(client, source, name, out).await?]
                }
                (None, None) => bail_usage!("FILE or --local is required"),
            };
            print_images(out, images, "imported", *output)?;
        }
        Command::List { output } => {
            listing::print_all(client, ObjectKind::Image, Scope::All, *output, out).await?
        }
        Command::Delete { references, dry_run } => {
            let images = ObjectSelection { kind: ObjectKind::Image, names: references.clone() };
            let options = DeleteOptions { dry_run: *dry_run, ..DeleteOptions::default() };
            return Ok(deletion::delete_objects(client, &images, options, out).await?.exit_code);
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Gives the image `source` the additional name `target`.
async fn tag(client: &Client, source: &str, target: &str) -> anyhow::Result<Image> {
    let request =
        TagImageRequest { name: source.into(), target: target.into(), validate_only: false };
    let call = async |channel| ImageServiceClient::new(channel).tag_image(request.clone()).await;
    Ok(client.call(call).await?)
}

/// Prints the container images that a command produced. Human-readable output includes the verb
/// `done`, such as "imported".
fn print_images(
    out: &mut Printer,
    images: Vec<Image>,
    done: &str,
    format: Format,
) -> anyhow::Result<()> {
    match format {
        Format::Table | Format::Wide => {
            for image in images {
                let name = image.name();
                let size = bytes(image.size_bytes);
                out.line(format_args!("image/{name} {done}: {}, {size}", image.digest))?;
            }
        }
        Format::Data(_) | Format::Name => {
            let images: Vec<Object> = images.into_iter().map(Object::Image).collect();
            out.objects(&images, style(format))?;
        }
    }

    Ok(())
}
