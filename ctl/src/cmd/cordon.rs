//! `cordon` and `uncordon`: choose whether new tasks may be placed on a node.

use super::{dry_suffix, request_id};
use crate::client::Client;
use crate::error::Usage;
use crate::object::{Kind, bare};
use crate::output::Out;
use dray_proto::v1::NodeRequest;
use dray_proto::v1::nodes_client::NodesClient;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl cordon node-1
  clusterctl cordon node-1 node-2

Tasks that run on the node stay there. `clusterctl drain` moves them away, too.";

/// The arguments of `cordon`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
}

const UNCORDON_EXAMPLES: &str = "\
Examples:
  clusterctl uncordon node-1

`uncordon` also ends a drain. Tasks that were moved away don't come back by themselves:
The balancer migrates tasks there when that relieves contention or improves spread.";

/// The arguments of `uncordon`.
#[derive(Debug, clap::Args)]
#[command(after_help = UNCORDON_EXAMPLES)]
pub(crate) struct UncordonArgs {
    /// The nodes
    #[arg(required = true, value_name = "NODE")]
    nodes: Vec<String>,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Makes a request about one node.
pub(super) fn node_request(node: &str, validate_only: bool) -> Result<NodeRequest, Usage> {
    Ok(NodeRequest { name: bare(Kind::Node, node)?, request_id: request_id(), validate_only })
}

/// Runs `cordon`.
pub(crate) async fn cordon(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    for node in &args.nodes {
        let request = node_request(node, args.dry_run)?;
        client.call(async |channel| NodesClient::new(channel).cordon(request.clone()).await).await?;
        done(out, &request, "cordoned")?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Runs `uncordon`.
pub(crate) async fn uncordon(
    args: &UncordonArgs,
    client: &Client,
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    for node in &args.nodes {
        let request = node_request(node, args.dry_run)?;
        client.call(async |channel| NodesClient::new(channel).uncordon(request.clone()).await).await?;
        done(out, &request, "uncordoned")?;
    }
    Ok(ExitCode::SUCCESS)
}

fn done(out: &mut Out, request: &NodeRequest, what: &str) -> std::io::Result<()> {
    let dry = dry_suffix(request.validate_only);
    out.line(format_args!("node/{} {what}{dry}", request.name))
}
