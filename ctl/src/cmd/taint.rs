//! `taint`: reserves a node for the workloads that tolerate its taints.

use super::cordon::node_request;
use super::dry_suffix;
use crate::client::Client;
use crate::output::Out;
use dray_proto::v1::TaintNodeRequest;
use dray_proto::v1::nodes_client::NodesClient;
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  clusterctl taint node node-1 gpu      only workloads with `tolerations: [gpu]` run there
  clusterctl taint node node-1 gpu-     remove the taint

A taint is only a name; it has no value or effect. The balancer migrates tasks away that don't tolerate
it. Nothing is stopped: a task that can't migrate stays, and `clusterctl why` says so.";

/// The arguments of `taint`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// The kind of object
    #[arg(value_parser = ["node", "nodes"])]
    kind: String,
    /// The node
    node: String,
    /// NAME adds a taint, NAME- removes one
    #[arg(required = true, value_name = "TAINT")]
    taints: Vec<String>,
    /// Check everything, change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Runs `taint`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Out) -> anyhow::Result<ExitCode> {
    let mut request =
        TaintNodeRequest { node: Some(node_request(&args.node, args.dry_run)?), ..Default::default() };
    for taint in &args.taints {
        match taint.strip_suffix('-') {
            Some(name) => request.remove.push(name.into()),
            None => request.add.push(taint.clone()),
        }
    }
    let node = client.call(async |channel| NodesClient::new(channel).taint(request.clone()).await).await?;
    let done = if node.taints.is_empty() {
        "has no taints".into()
    } else {
        format!("tainted: {}", node.taints.join(", "))
    };
    out.line(format_args!("node/{} {done}{}", node.name, dry_suffix(args.dry_run)))?;
    Ok(ExitCode::SUCCESS)
}
