//! `restart`: performs a rolling restart of a workload's tasks, with an unchanged template, or
//! restarts single tasks.

use std::process::ExitCode;

use dray_client::Client;
use dray_model::TaskId;
use dray_proto::v1::Workload;

use super::workloads;
use crate::object::{ObjectKind, ObjectSelection};
use crate::output::Printer;
use crate::output::text::dry_suffix;
use crate::restart::{RestartOptions, restart_tasks, send};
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

/// Runs `clusterctl restart`.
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

    let mut wanted = Vec::new();
    for name in &workloads(&args.target, namespace, "restarted")? {
        let restarted = send(client, &client.get(name).await?, args.dry_run).await?;
        wanted.push(WaitGoal::for_workload(&restarted));
        let dry = dry_suffix(args.dry_run);
        out.line(format_args!("workload/{name} restarting{dry}"))?;
    }

    if args.wait.is_enabled() && !args.dry_run {
        wait_until_ready(client, wanted, out).await?;
    }

    Ok(ExitCode::SUCCESS)
}

/// Returns the tasks that the arguments of `restart` name, or `None` if they name workloads. A name
/// without a kind, such as `web-0`, is a task's unless a workload has it.
async fn named_tasks(
    client: &Client,
    words: &[String],
    namespace: &str,
) -> anyhow::Result<Option<Vec<String>>> {
    let parse = |default| ObjectSelection::parse_with_default_kind(default, words, namespace);
    let ObjectSelection { kind: ObjectKind::Task, names } = parse(ObjectKind::Task)? else {
        return Ok(None);
    };

    let is_kind_given = parse(ObjectKind::Workload)?.kind == ObjectKind::Task;
    if !is_kind_given {
        for name in &names {
            if name.parse::<TaskId>().is_err() || client.find::<Workload>(name).await?.is_some() {
                return Ok(None);
            }
        }
    }

    Ok(Some(names))
}
