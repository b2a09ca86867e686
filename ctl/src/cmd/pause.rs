//! `pause` and `unpause`: freeze and thaw all processes of tasks.

use std::process::ExitCode;

use dray_api::Object as _;
use dray_client::Client;

use super::style;
use crate::object::{Object, only_task};
use crate::output::{Format, Printer};
use crate::wait::set_paused;

const EXAMPLES: &str = "\
Examples:
  clusterctl pause web-0 web-1
  clusterctl unpause web-0 web-1

A paused task keeps its memory and connections but uses no CPU. It is not ready, so its workload's
name resolves to other tasks, and its health checks are suspended. It cannot be migrated, so a drain
waits for it. Stopping, replacing or restarting a task also clears the pause.";

/// Arguments shared by `pause` and `unpause`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Task names
    #[arg(required = true, value_name = "TASK")]
    tasks: Vec<String>,
    /// Output format
    #[arg(short, long, default_value = "table")]
    output: Format,
}

/// Runs `clusterctl pause`.
pub(crate) async fn pause(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    set_all_paused(args, true, client, out).await
}

/// Runs `clusterctl unpause`.
pub(crate) async fn unpause(
    args: &Args,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    set_all_paused(args, false, client, out).await
}

/// Pauses or unpauses the named tasks, one after another, and prints them.
async fn set_all_paused(
    args: &Args,
    paused: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut tasks = Vec::new();
    for name in &args.tasks {
        let task_name = only_task(client, name).await?;
        let task = set_paused(client, &task_name, paused, out).await?;
        if args.output.is_human_readable() {
            let outcome = if paused { "paused" } else { "unpaused" };
            out.line(format_args!("task/{} {outcome}", task.name()))?;
        }
        tasks.push(Object::Task(task));
    }

    if !args.output.is_human_readable() {
        out.objects(&tasks, style(args.output))?;
    }

    Ok(ExitCode::SUCCESS)
}
