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

/// Runs `clusterctl pause` or `clusterctl unpause`.
pub(crate) async fn run(
    args: &Args,
    paused: bool,
    client: &Client,
    out: &mut Printer,
) -> anyhow::Result<ExitCode> {
    let mut tasks = Vec::new();
    for name in &args.tasks {
        let task = set_paused(client, &only_task(client, name).await?, paused, out).await?;
        if args.output.is_human_readable() {
            out.line(format_args!(
                "task/{} {}",
                task.name(),
                if paused { "paused" } else { "unpaused" }
            ))?;
        }
        tasks.push(Object::Task(task));
    }

    if !args.output.is_human_readable() {
        out.objects(&tasks, style(args.output), tasks.len() == 1)?;
    }

    Ok(ExitCode::SUCCESS)
}
