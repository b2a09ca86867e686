//! `image build`: builds an image from a Dockerfile.

use std::path::PathBuf;

use anyhow::Context;
use dray_client::Client;

use crate::image::build::{BuildOptions, build};
use crate::output::{Format, Printer};

const EXAMPLES: &str = "\
Examples:
  # Build an image from the current directory
  clusterctl image build -t shop:2 .

  # Build one stage of a specific Dockerfile
  clusterctl image build -t shop:2 -f deploy/Dockerfile --target release --build-arg VERSION=2 .

Requires buildah on this machine. No registry is needed: the image is imported directly into the
cluster. Base images (FROM) are taken from the cluster if present, and otherwise pulled by
buildah.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Build context directory
    directory: PathBuf,
    /// Image name and tag (default: the directory name)
    #[arg(short, long, value_name = "REFERENCE")]
    tag: Option<String>,
    /// Path to the Dockerfile (default: Containerfile or Dockerfile in the build context)
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Set a build-time variable. Without a value, it is taken from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Build stage to stop at
    #[arg(long, value_name = "STAGE")]
    target: Option<String>,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
    /// Extra options passed to `buildah build`, such as --no-cache
    #[arg(last = true, value_name = "OPTION")]
    options: Vec<String>,
}

/// Runs `clusterctl image build`.
pub(super) async fn run(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<()> {
    let context = args
        .directory
        .canonicalize()
        .with_context(|| format!("failed to open build context {}", args.directory.display()))?;
    let directory = context.file_name().unwrap_or_default().to_string_lossy().to_lowercase();

    let wanted = BuildOptions {
        context,
        dockerfile: args.file.clone(),
        args: args.build_arg.clone(),
        target: args.target.clone(),
        name: args.tag.clone().unwrap_or(directory),
        options: args.options.clone(),
    };
    let image = build(client, &wanted, out).await?;
    super::print_images(out, vec![image], "built", args.output)
}
