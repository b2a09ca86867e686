//! `logs`: prints the logs of a task, of a workload's tasks, or of the tasks with a label.

use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::Client;
use dray_proto::v1::Task;

use crate::error::bail_usage;
use crate::object::{ObjectKind, TaskOrWorkload};
use crate::output::{Printer, Scope};
use crate::stream::logs::{self, LogOptions};

const EXAMPLES: &str = "\
Examples:
  # Print the logs of a task
  clusterctl logs redis-0

  # Print the last 20 lines and follow the logs
  clusterctl logs -f redis-0 --tail 20

  # Print the last 10 minutes with timestamps
  clusterctl logs redis-0 --since 10m --timestamps

  # Print the logs from before the last restart
  clusterctl logs redis-0 --previous

  # Print the logs of a specific container
  clusterctl logs site-0 -c writer

  # Print the logs of all tasks of a workload
  clusterctl logs shop

  # Follow the logs of all tasks with a label
  clusterctl logs -f -l app=shop

The container's stderr is written to stderr; add 2>&1 to search both streams. Pipes and files
receive the raw bytes. On a terminal, colors are kept and other control characters are escaped
(\\x1b); if you trust the output, add `2>&1 | cat` to pass them through.

Logs migrate with their task, and `logs -f` continues on the new node. Only tasks that exist when
the command starts are followed. A partial line may not appear until it is complete.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task or workload name
    #[arg(value_name = "TASK|WORKLOAD", required_unless_present = "selector")]
    task: Option<String>,
    /// Label selector: a comma-separated list of key=value, key!=value, key or !key
    #[arg(short = 'l', long, value_name = "LABELS", conflicts_with = "task")]
    selector: Option<String>,
    #[command(flatten)]
    scope: super::ScopeFlag,
    #[command(flatten)]
    options: LogOptions,
}

/// Runs `clusterctl logs`.
pub(crate) async fn run(
    args: &Args,
    client: &Client,
    namespace: &str,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    // A numeric namespace is probably a mistake: in `docker logs`, `-n 20` means the last 20 lines.
    if namespace.parse::<u64>().is_ok() {
        out.note(format_args!(
            "-n selects a namespace; for the last lines, use --tail {namespace}"
        ));
    }

    let selector = args.selector.as_deref().unwrap_or_default();
    let tasks = match &args.task {
        Some(name) => TaskOrWorkload::parse(name)?.tasks(client).await?,
        None => tasks_by_selector(client, selector, args.scope.or(namespace)).await?,
    };

    // Lines are prefixed with their task's name, unless the user has named a single task. A
    // selector always gets the prefixes, even if it matches only one.
    if args.task.is_some()
        && let [task] = &tasks[..]
    {
        logs::print(task, &args.options, client, out).await?;
        return Ok(ExitCode::SUCCESS);
    }

    logs::print_each(tasks, &args.options, client, out).await
}

async fn tasks_by_selector(
    client: &Client,
    selector: &str,
    scope: Scope<'_>,
) -> anyhow::Result<Vec<String>> {
    let tasks = client.list::<Task>(&ObjectKind::Task.selection(selector, scope)).await?;
    if tasks.is_empty() {
        bail_usage!("no tasks match the selector {selector}");
    }
    Ok(tasks.iter().map(|task| task.name().into()).collect())
}
