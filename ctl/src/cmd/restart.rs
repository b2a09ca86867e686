//! `restart`: performs a rolling restart of a workload's tasks, with an unchanged template.

use super::{dry_suffix, request_id, workloads};
use crate::client::Client;
use crate::object;
use crate::output::Printer;
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready};
use dray_model::image::PullPolicy;
use dray_proto::v1::workloads_client::WorkloadsClient;
use dray_proto::v1::{self as wire, RestartWorkloadRequest};
use std::process::ExitCode;

const EXAMPLES: &str = "\
Examples:
  # Restart a workload
  clusterctl restart redis

  # Restart two workloads and wait until they are ready
  clusterctl restart redis web

Each task is stopped and recreated from its image; the next one follows once all others are running.
A task loses its memory and filesystem changes, but keeps its volumes, name and IP address.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Workloads to restart
    #[arg(required = true, value_name = "WORKLOAD")]
    target: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl restart`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Printer) -> anyhow::Result<ExitCode> {
    let mut wanted = Vec::new();
    for name in &workloads(&args.target, "restarted")? {
        if !args.dry_run {
            pull(client, name, out).await?;
        }
        let request = RestartWorkloadRequest {
            name: name.clone(),
            etag: String::new(),
            request_id: request_id(),
            validate_only: args.dry_run,
        };
        let restart = async |channel| WorkloadsClient::new(channel).restart(request.clone()).await;
        wanted.push(WaitGoal::for_workload(&client.call(restart).await?));
        let dry = dry_suffix(args.dry_run);
        out.line(format_args!("workload/{name} restarting{dry}"))?;
    }
    if args.wait.is_enabled() && !args.dry_run {
        wait_until_ready(client, wanted, out).await?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Pulls the images of the workload's containers that have `imagePullPolicy: always`.
async fn pull(client: &Client, name: &str, out: &mut Printer) -> anyhow::Result<()> {
    let workload: wire::Workload = object::get_as(client, name).await?;
    let template = workload.spec.and_then(|spec| spec.template).unwrap_or_default();
    for container in template.containers.iter().filter(|c| c.image_pull_policy() == wire::PullPolicy::Always)
    {
        super::image::ensure_image(client, &container.image, PullPolicy::Always, out).await?;
    }
    Ok(())
}
