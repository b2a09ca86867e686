//! `image`: all commands about images. This file imports, lists, tags and deletes them.

pub(crate) mod build;
mod export;
mod inspect;
mod names;
mod prune;
mod remote;

pub(crate) use remote::ensure;

use super::delete::{self, How};
use super::style;
use crate::client::{Client, Patience};
use crate::object::{self, Kind, Object, Target};
use crate::output::progress::Sending;
use crate::output::text::bytes;
use crate::output::{Format, Out};
use crate::stream::upload::{Sent, pieces};
use anyhow::Context;
use clap::Subcommand;
use dray_proto::v1::images_client::ImagesClient;
use dray_proto::v1::import_image_request::Message;
use dray_proto::v1::{CopyImageRequest, Image, ImportImageRequest, ImportStart};
use futures::{Stream, StreamExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use tokio::fs::File;

/// The arguments of `image`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Command,
}

const IMPORT_EXAMPLES: &str = "\
Examples:
  docker save redis:7 -o redis.tar && clusterctl image import redis.tar
  clusterctl image import rootfs.tar.gz --name base:1

The file is an archive that `docker save` has written, an archive of an OCI layout, or an archive of a
root file system. Only the last one needs --name.";

const LIST_EXAMPLES: &str = "\
Examples:
  clusterctl image list
  clusterctl image list -o wide";

const TAG_EXAMPLES: &str = "\
Examples:
  clusterctl image tag shop:2 registry.example.com/shop:stable";

const INSPECT_EXAMPLES: &str = "\
Examples:
  clusterctl image inspect redis:7
  clusterctl image inspect redis:7 -o json      with the whole manifest and configuration";

const HISTORY_EXAMPLES: &str = "\
Examples:
  clusterctl image history redis:7
  clusterctl image history redis:7 -o wide      with the whole commands";

const DELETE_EXAMPLES: &str = "\
Examples:
  clusterctl image delete redis:7
  clusterctl image delete app:1 app:2 --dry-run

All nodes delete the image. An image that a workload or a checkpoint needs can't be deleted.
If you import another image with the same name, the nodes delete the old one by themselves when
nothing uses it any more.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Build an image from a Dockerfile, and give it to the cluster
    Build(build::Args),
    /// Pull images from their registries
    Pull(remote::PullArgs),
    /// Send an image from the cluster to a registry, or from this machine to the cluster
    Push(remote::PushArgs),
    /// Find images in a registry
    Search(remote::SearchArgs),
    /// Give an image one more name
    #[command(after_help = TAG_EXAMPLES)]
    Tag {
        /// The image
        source: String,
        /// The new name
        target: String,
        /// Output format
        #[arg(short, long, default_value = "table")]
        output: Format,
    },
    /// Show how an image's containers are run
    #[command(after_help = INSPECT_EXAMPLES)]
    Inspect(inspect::Args),
    /// Show an image's layers, and the steps that made them
    #[command(after_help = HISTORY_EXAMPLES)]
    History(inspect::Args),
    /// Delete all images that nothing uses
    Prune(prune::Args),
    /// Write an image to an archive
    #[command(visible_alias = "save")]
    Export(export::Args),
    /// Import an image from an archive
    #[command(after_help = IMPORT_EXAMPLES)]
    Import {
        /// The archive
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Name of the image, instead of the names in the archive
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
        /// The images
        #[arg(required = true, value_name = "REFERENCE")]
        references: Vec<String>,
        /// Check everything, change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

/// Runs a command of `image`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    match &args.command {
        Command::Build(args) => build::run(args, client, out).await?,
        Command::Pull(args) => remote::pull(args, client, out).await?,
        Command::Push(args) => remote::push(args, client, out).await?,
        Command::Search(args) => remote::search(args, client, out).await?,
        Command::Inspect(args) => inspect::inspect(args, client, out).await?,
        Command::History(args) => inspect::history(args, client, out).await?,
        Command::Prune(args) => prune::run(args, client, out).await?,
        Command::Export(args) => return export::run(args, client, out).await,
        Command::Tag { source, target, output } => {
            let request = CopyImageRequest { source: source.clone(), target: target.clone() };
            let image =
                client.call(async |channel| ImagesClient::new(channel).tag(request.clone()).await).await?;
            report(out, vec![image], "tagged", *output)?;
        }
        Command::Import { file, name, output } => {
            let images = import(client, file, name, out).await?;
            report(out, images, "imported", *output)?;
        }
        Command::List { output } => {
            let images = object::list(client, Kind::Image, "").await?;
            if images.is_empty() && output.is_for_people() {
                out.note("There are no images.");
            }
            out.objects(&images, style(*output), false)?;
        }
        Command::Delete { references, dry_run } => {
            let images = Target { kind: Kind::Image, names: references.clone() };
            let how = How { dry_run: *dry_run, ..How::default() };
            return Ok(delete::all(client, &images, how, out).await?.1);
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Imports a file. If the scheduler is lost meanwhile, another one gets the file from its beginning.
async fn import(client: &Client, path: &Path, name: &str, out: &Out) -> anyhow::Result<Vec<Image>> {
    let reading = || format!("read {}", path.display());
    let about = std::fs::metadata(path).with_context(reading)?;
    anyhow::ensure!(about.is_file(), "{} is not a file; pack a directory with tar first", path.display());
    anyhow::ensure!(about.len() > 0, "{} is empty", path.display());
    std::fs::File::open(path).with_context(reading)?;
    // If the archive can't be read here, the node says what is wrong with it.
    let names = if name.is_empty() { names::in_archive(path).unwrap_or_default() } else { Vec::new() };
    let start = ImportStart { reference: name.to_owned(), size_bytes: about.len(), names };
    let sending = Sending::new(out, about.len());
    let sent: Sent = Arc::new(sending.counter());
    let send = async |channel| {
        let file = File::open(path).await?;
        ImagesClient::new(channel).import(messages(start.clone(), file, Arc::clone(&sent))).await
    };
    let answer = client.call_with(Patience::Short, None, send).await;
    Ok(answer.with_context(|| format!("import {}", path.display()))?.images)
}

/// The messages of an import: the name and the size first, then the file.
fn messages(
    start: ImportStart,
    file: File,
    sent: Sent,
) -> impl Stream<Item = ImportImageRequest> + Send + 'static {
    let message = |message| ImportImageRequest { message: Some(message) };
    let begin = futures::stream::once(std::future::ready(message(Message::Start(start))));
    // If the file can't be read to its end, the scheduler notices that bytes are missing.
    begin.chain(pieces(file, sent, drop).map(move |chunk| message(Message::Chunk(chunk))))
}

/// Prints images, and for people what was `done` with them.
fn report(out: &mut Out, images: Vec<Image>, done: &str, format: Format) -> anyhow::Result<()> {
    match format {
        Format::Table | Format::Wide => {
            for Image { reference, digest, size_bytes, .. } in images {
                out.line(format_args!("image/{reference} {done}: {digest}, {}", bytes(size_bytes)))?;
            }
        }
        Format::Data(_) | Format::Name => {
            let single = images.len() == 1;
            let images: Vec<Object> = images.into_iter().map(Object::Image).collect();
            out.objects(&images, style(format), single)?;
        }
    }
    Ok(())
}
