//! `scale`: sets the number of replicas of a workload.

use std::process::ExitCode;

use dray_client::{Client, request_id};
use dray_proto::v1::ScaleWorkloadRequest;
use dray_proto::v1::workload_service_client::WorkloadServiceClient;

use super::workload_names;
use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready};

const EXAMPLES: &str = "\
Examples:
  # Scale a workload to 3 replicas
  clusterctl scale redis --replicas 3

  # Stop all tasks of two workloads
  clusterctl scale redis web --replicas 0

When scaling down, the highest-numbered tasks are removed first. Their volumes are kept.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Workloads to scale
    #[arg(required = true, value_name = "WORKLOAD")]
    target: Vec<String>,
    /// Desired number of replicas
    #[arg(long, value_name = "N")]
    replicas: u32,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl scale`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut goals = Vec::new();
    for name in &workload_names(&args.target, namespace, "scaled")? {
        let request = ScaleWorkloadRequest {
            name: name.clone(),
            replicas: Some(args.replicas),
            etag: String::new(),
            request_id: request_id(),
            validate_only: args.dry_run,
        };
        let scale = async |channel| {
            WorkloadServiceClient::new(channel).scale_workload(request.clone()).await
        };
        let scaled = client.call(scale).await?;
        if let Some(workload) = &scaled.workload {
            goals.push(WaitGoal::replica_count(workload));
        }

        let dry = dry_suffix(args.dry_run);
        out.line(format_args!("workload/{name} scaled to {}{dry}", args.replicas))?;
        for warning in scaled.warnings.iter() {
            out.warning(format_args!("workload/{name}: {warning}"));
        }
    }

    if args.wait.is_enabled() && !args.dry_run {
        wait_until_ready(client, goals, out).await?;
    }

    Ok(ExitCode::SUCCESS)
}
