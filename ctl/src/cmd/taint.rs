//! `taint`: adds and removes node taints, which reserve a node for workloads that tolerate them.

use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::{Client, request_id};
use dray_proto::v1::TaintNodeRequest;
use dray_proto::v1::node_service_client::NodeServiceClient;

use crate::output::Printer;
use crate::output::text::dry_suffix;

const EXAMPLES: &str = "\
Examples:
  # Allow only workloads with `tolerations: [gpu]` on a node
  clusterctl taint node node-1 gpu

  # Remove the taint
  clusterctl taint node node-1 gpu-

A taint is just a name, without a value or effect field. The balancer migrates tasks that do not
tolerate it to other nodes. Tasks are never evicted: one that cannot be migrated keeps running, and
`clusterctl why` shows the reason.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Node name
    node: String,
    /// NAME to add a taint, or NAME- to remove it
    #[arg(required = true, value_name = "TAINT")]
    taints: Vec<String>,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl taint`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut request = TaintNodeRequest {
        name: args.node.clone(),
        request_id: request_id(),
        validate_only: args.dry_run,
        ..Default::default()
    };

    for taint in &args.taints {
        match taint.strip_suffix('-') {
            Some(name) => request.remove.push(name.into()),
            None => request.add.push(taint.clone()),
        }
    }

    let node = client
        .call(async |channel| NodeServiceClient::new(channel).taint_node(request.clone()).await)
        .await?;
    let done = if node.taints.is_empty() {
        "has no taints".into()
    } else {
        format!("tainted: {}", node.taints.join(", "))
    };
    out.line(format_args!("node/{} {done}{}", node.name(), dry_suffix(args.dry_run)))?;

    Ok(ExitCode::SUCCESS)
}
