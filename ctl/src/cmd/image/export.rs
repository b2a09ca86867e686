//! `image export`: writes an image as an OCI archive.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use dray_client::Client;

use crate::cmd::EXIT_INTERRUPTED;
use crate::error::bail_usage;
use crate::image::export;
use crate::output::Printer;
use crate::output::text::bytes;
use crate::stream::download;
use crate::wait::unless_interrupted;

const EXAMPLES: &str = "\
Examples:
  # Export an image to a file
  clusterctl image export shop:2 -o shop.tar

  # Load an image into Docker
  clusterctl image export shop:2 | docker load

The archive is an OCI layout, readable by Docker, podman, skopeo and `clusterctl image import`.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Args {
    /// Image to export
    reference: String,
    /// Write to a file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Runs `clusterctl image export`.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    match &args.output {
        Some(path) if path != Path::new("-") => export_to_file(args, path, client, out).await,
        Some(_) | None => export_to_stdout(args, client, out).await,
    }
}

async fn export_to_stdout(args: &Args, client: &Client, out: &Printer) -> anyhow::Result<ExitCode> {
    if std::io::stdout().is_terminal() {
        bail_usage!(
            "refusing to write an archive to a terminal; use -o FILE or redirect the output"
        );
    }

    export(client, &args.reference, std::io::stdout(), out).await?;
    Ok(ExitCode::SUCCESS)
}

/// Exports the image to a temporary file, and renames that to `path` once it is complete.
async fn export_to_file(
    args: &Args,
    path: &Path,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // The final rename would replace a symbolic link or a device, instead of writing to it.
    let is_special = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
    anyhow::ensure!(
        !is_special,
        "{} is not a regular file; specify one, or omit -o to write to stdout",
        path.display()
    );

    let saved = download::to_file(path, async |file| {
        // `export` takes a blocking writer.
        let blocking_file = file.try_clone().await?.into_std().await;
        export(client, &args.reference, blocking_file, out).await
    });
    let Some(size) = unless_interrupted(saved).await? else {
        return Ok(ExitCode::from(EXIT_INTERRUPTED));
    };

    out.line(format_args!(
        "image/{} exported: {}, {}",
        args.reference,
        path.display(),
        bytes(size)
    ))?;

    Ok(ExitCode::SUCCESS)
}
