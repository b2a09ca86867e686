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

/// Runs `clusterctl image export`. The output file is renamed into place once it is complete.
pub(super) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let Some(path) = args.output.as_ref().filter(|path| *path != Path::new("-")) else {
        if std::io::stdout().is_terminal() {
            bail_usage!(
                "refusing to write an archive to a terminal; use -o FILE or redirect the output"
            );
        }

        return export(client, &args.reference, std::io::stdout(), out)
            .await
            .map(|_| ExitCode::SUCCESS);
    };

    // The final rename would replace a symbolic link or a device, instead of writing to it.
    let is_special = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
    anyhow::ensure!(
        !is_special,
        "{} is not a regular file; specify one, or omit -o to write to stdout",
        path.display()
    );

    let saved = download::to_file(path, async |file| {
        export(client, &args.reference, file.try_clone().await?.into_std().await, out).await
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
