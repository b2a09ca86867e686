//! `label`: updates a node's labels without restarting its agent.

use std::process::ExitCode;

use dray_client::{Client, request_id};
use dray_proto::v1::LabelNodeRequest;
use dray_proto::v1::node_service_client::NodeServiceClient;

use crate::error::bail_usage;
use crate::output::Printer;
use crate::output::text::dry_suffix;

const EXAMPLES: &str = "\
Examples:
  # Set two labels
  clusterctl label node node-1 disk=ssd zone=b

  # Remove a label
  clusterctl label node node-1 disk-

Labels set or removed with this command override the node's node-agent.toml. The balancer migrates
tasks whose placement constraints the node no longer satisfies. To label a workload, edit its
manifest.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Node name
    node: String,
    /// KEY=VALUE to set a label, or KEY- to remove it
    #[arg(required = true, value_name = "LABEL")]
    labels: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl label`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut request = LabelNodeRequest {
        name: args.node.clone(),
        request_id: request_id(),
        validate_only: args.dry_run,
        ..Default::default()
    };

    for label in &args.labels {
        if let Some((key, value)) = label.split_once('=') {
            request.set.insert(key.into(), value.into());
        } else if let Some(key) = label.strip_suffix('-') {
            request.remove.push(key.into());
        } else {
            bail_usage!("invalid label {label:?}: must be KEY=VALUE or KEY-");
        }
    }

    client
        .call(async |channel| NodeServiceClient::new(channel).label_node(request.clone()).await)
        .await?;
    out.line(format_args!("node/{} labeled{}", request.name, dry_suffix(args.dry_run)))?;

    Ok(ExitCode::SUCCESS)
}
