//! `apply`: creates and updates objects from manifests.

use std::process::ExitCode;

use crate::apply::{self, ApplyOptions};
use crate::connection::Connection;
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # Apply a manifest
  clusterctl apply -f redis.yaml

  # Apply all manifests in a directory and wait up to 2 minutes
  clusterctl apply -f manifests/ --timeout 2m

  # Apply a manifest in the namespace shop
  clusterctl apply -n shop -f redis.yaml

  # Preview the changes
  clusterctl apply -f redis.yaml --dry-run --diff

  # Also delete the workloads with the label app=shop that are no longer in the files
  clusterctl apply -f manifests/ --prune -l app=shop

  # Apply manifests from stdin
  cat *.yaml | clusterctl apply -f -

  # Deploy a Compose project (see docs/compose.md)
  clusterctl apply -f compose.yaml --profile backup

Missing images are pulled first. If any manifest is invalid or a pull fails, nothing is changed.
Run `clusterctl explain` to see all manifest fields.

--prune deletes workloads, and keeps their volumes. It looks in the namespaces of the files'
workloads, once those are ready, so it can't be combined with --no-wait. A copy from `checkpoint
restore --as` has its original's labels, and is pruned too. Without -l, it also deletes the secrets
and configs that a Compose project has generated and no longer uses. Check first with --dry-run.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    #[command(flatten)]
    options: ApplyOptions,
}

/// Runs `clusterctl apply`.
pub(crate) async fn run(
    args: &Args,
    connection: &Connection,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    apply::run(&args.options, connection, out).await
}
