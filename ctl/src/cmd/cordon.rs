//! `cordon` and `uncordon`: mark nodes as unschedulable or schedulable.

use std::process::ExitCode;

use dray_client::{Client, request_id};
use dray_proto::v1::node_service_client::NodeServiceClient;
use dray_proto::v1::{CordonNodeRequest, UncordonNodeRequest};

use crate::output::Printer;
use crate::output::text::dry_suffix;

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
return, but the balancer migrates tasks to the node if that relieves contention or improves
spread.";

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

/// Runs `clusterctl cordon`.
pub(crate) async fn cordon(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    for node in &args.nodes {
        let request = CordonNodeRequest {
            name: node.clone(),
            request_id: request_id(),
            validate_only: args.dry_run,
            ..Default::default()
        };

        client
            .call(async |channel| {
                NodeServiceClient::new(channel).cordon_node(request.clone()).await
            })
            .await?;

        out.line(format_args!("node/{} cordoned{}", request.name, dry_suffix(args.dry_run)))?;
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
        let request = UncordonNodeRequest {
            name: node.clone(),
            request_id: request_id(),
            validate_only: args.dry_run,
            ..Default::default()
        };

        client
            .call(async |channel| {
                NodeServiceClient::new(channel).uncordon_node(request.clone()).await
            })
            .await?;

        out.line(format_args!("node/{} uncordoned{}", request.name, dry_suffix(args.dry_run)))?;
    }

    Ok(ExitCode::SUCCESS)
}
