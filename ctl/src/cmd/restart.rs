//! `restart`: performs a rolling restart of a workload's tasks, with an unchanged template, or
//! restarts single tasks.

use std::process::ExitCode;

use dray_client::Client;

use super::workload_names;
use crate::object::named_tasks;
use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::restart::{RestartOptions, restart_tasks, start_rolling_restart};
use crate::wait::{WaitFlags, WaitGoal, wait_until_ready};

const EXAMPLES: &str = "\
Examples:
  # Restart a workload
  clusterctl restart redis

  # Restart two workloads and wait until they are ready
  clusterctl restart redis web

  # Restart one task, and leave the other replicas alone
  clusterctl restart web-1

Each task is stopped and recreated from its image, possibly on another node. In a workload, the next
one follows once all others are running. A task loses its memory and filesystem changes, but keeps
its volumes, name and IP address.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Workloads or tasks to restart
    #[arg(required = true, value_name = "WORKLOAD|TASK")]
    target: Vec<String>,
    #[command(flatten)]
    wait: WaitFlags,
    /// Validate the request without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `clusterctl restart`. The arguments name either tasks or workloads.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    if let Some(tasks) = named_tasks(client, &args.target, namespace).await? {
        let options =
            RestartOptions { wait: args.wait, dry_run: args.dry_run, ignore_not_found: false };
        return restart_tasks(client, &tasks, options, out).await;
    }

    let mut goals = Vec::new();
    for name in &workload_names(&args.target, namespace, "restarted")? {
        let workload = client.get(name).await?;
        let restarted = start_rolling_restart(client, &workload, args.dry_run).await?;
        goals.push(WaitGoal::for_workload(&restarted));
        let dry = dry_suffix(args.dry_run);
        out.line(format_args!("workload/{name} restarting{dry}"))?;
    }

    if args.wait.is_enabled() && !args.dry_run {
        wait_until_ready(client, goals, out).await?;
    }

    Ok(ExitCode::SUCCESS)
}
