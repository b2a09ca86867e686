//! `label`: changes the labels of a node while its agent runs.

use super::cordon::node_request;
use super::dry_suffix;
use crate::client::Client;
use crate::error::Usage;
use crate::output::Out;
use dray_proto::v1::LabelNodeRequest;
use dray_proto::v1::nodes_client::NodesClient;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl label node node-1 disk=ssd zone=b
  clusterctl label node node-1 disk-             remove a label

A label that you set or remove stays so, whatever the node's node-agent.toml says.
The balancer migrates the tasks whose node no longer fits their rules.";

/// The arguments of `label`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The kind of object. The labels of a workload are in its manifest
    #[arg(value_parser = ["node"])]
    kind: String,
    /// The node
    node: String,
    /// KEY=VALUE sets a label, KEY- removes one
    #[arg(required = true, value_name = "LABEL")]
    labels: Vec<String>,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Runs `label`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let mut request =
        LabelNodeRequest { node: Some(node_request(&args.node, args.dry_run)?), ..Default::default() };
    for label in &args.labels {
        match (label.split_once('='), label.strip_suffix('-')) {
            (Some((key, value)), _) => drop(request.set.insert(key.into(), value.into())),
            (None, Some(key)) => request.remove.push(key.into()),
            (None, None) => return Err(Usage(format!("{label:?}: write KEY=VALUE or KEY-")).into()),
        }
    }
    let node = client.call(async |channel| NodesClient::new(channel).label(request.clone()).await).await?;
    out.line(format_args!("{}/{} labelled{}", args.kind, node.name, dry_suffix(args.dry_run)))?;
    Ok(ExitCode::SUCCESS)
}
