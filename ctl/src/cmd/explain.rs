//! `explain`: prints the reference manifest from `docs/manifest.md`, which lists every field.

use std::process::ExitCode;

use crate::output::Printer;

const MANIFEST_DOC: &str = include_str!("../../../docs/manifest.md");

const EXAMPLES: &str = "\
Examples:
  # Print the reference manifest
  clusterctl explain

  # Save it as a starting point for your own manifest
  clusterctl explain > redis.yaml";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {}

/// Returns the reference manifest: the first YAML block of `docs/manifest.md`.
fn manifest() -> &'static str {
    let (_, after) = MANIFEST_DOC.split_once("```yaml\n").unwrap_or_default();
    after.split_once("```").unwrap_or_default().0
}

/// Runs `clusterctl explain`.
pub(crate) fn run(out: &mut Printer) -> anyhow::Result<ExitCode> {
    out.bytes(manifest().as_bytes())?;
    Ok(ExitCode::SUCCESS)
}
