//! `cordon` and `uncordon`: mark nodes as unschedulable or schedulable.

use super::{dry_suffix, request_id};
use crate::client::Client;
use crate::error::UsageError;
use crate::object::{ObjectKind, bare_name};
use crate::output::Printer;
use dray_proto::v1::NodeRequest;
use dray_proto::v1::nodes_client::NodesClient;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl cordon node-1
  clusterctl cordon node-1 node-2

Tasks already on the node keep running there. Use `clusterctl drain` to migrate them as well.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Nodes to cordon
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

const UNCORDON_EXAMPLES: &str = "\
Examples:
  clusterctl uncordon node-1

Uncordoning a node also cancels its drain. Tasks that were migrated away do not automatically
return, but the balancer migrates tasks to the node if that relieves contention or improves spread.";

#[derive(Debug, clap::Args)]
#[command(after_help = UNCORDON_EXAMPLES)]
pub(crate) struct UncordonArgs {
    /// Nodes to uncordon
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Builds a cordon, uncordon or drain request for one node.
pub(super) fn node_request(node: &str, validate_only: bool) -> Result<NodeRequest, UsageError> {
    Ok(NodeRequest { name: bare_name(ObjectKind::Node, node)?, request_id: request_id(), validate_only })
}

/// Runs `clusterctl cordon`.
pub(crate) async fn cordon(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<ExitCode> {
    for node in &args.nodes {
        let request = node_request(node, args.dry_run)?;
        client.call(async |channel| NodesClient::new(channel).cordon(request.clone()).await).await?;
        print_result(out, &request, "cordoned")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `clusterctl uncordon`.
pub(crate) async fn uncordon(
    args: &UncordonArgs,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    for node in &args.nodes {
        let request = node_request(node, args.dry_run)?;
        client.call(async |channel| NodesClient::new(channel).uncordon(request.clone()).await).await?;
        print_result(out, &request, "uncordoned")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn print_result(out: &mut Printer, request: &NodeRequest, what: &str) -> std::io::Result<()> {
    let dry = dry_suffix(request.validate_only);
    out.line(format_args!("node/{} {what}{dry}", request.name))
}
