//! `drain`: migrates all tasks off a node.

use std::process::ExitCode;

use dray_client::Client;

use crate::drain::{self, DrainOptions};
use crate::output::Printer;

const EXAMPLES: &str = "\
Examples:
  # Show which tasks would migrate and which are blocked
  clusterctl drain node-1 --dry-run

  # Drain a node and wait until it is empty
  clusterctl drain node-1

  # Drain a node, waiting at most 10 minutes
  clusterctl drain node-1 --timeout 10m

  # Drain a spot machine that will be gone in two minutes
  clusterctl drain node-1 --deadline 2m

  # Start a drain and return immediately
  clusterctl drain node-1 --no-wait

  # Also wait up to 5 minutes for external connections through the node to close
  clusterctl drain node-1 --connections 5m

  # Make the node schedulable again
  clusterctl uncordon node-1

The exit code is 1 if tasks remain (or would remain) on the node, or if the node is lost before
they have migrated. Ctrl-C only stops waiting; the drain continues.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Node to drain
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    options: DrainOptions,
}

/// Runs `clusterctl drain`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    drain::run(&args.node, &args.options, client, out).await
}
