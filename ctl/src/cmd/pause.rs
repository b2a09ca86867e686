//! `pause` and `unpause`: freeze and thaw all processes of tasks.

use super::wait::until;
use super::{request_id, style};
use crate::client::Client;
use crate::object::{Kind, Object, bare};
use crate::output::{Format, Out};
use crate::wait::within;
use anyhow::{Context, ensure};
use dray_proto::v1::tasks_client::TasksClient;
use dray_proto::v1::{PauseTaskRequest, Task};
use std::process::ExitCode;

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
    out: &mut Out,
) -> anyhow::Result<ExitCode> {
    let mut tasks = Vec::new();
    for name in &args.tasks {
        let task = set(client, &bare(Kind::Task, name)?, paused, out).await?;
        if args.output.is_for_people() {
            out.line(format_args!("task/{} {}", task.id, if paused { "paused" } else { "unpaused" }))?;
        }
        tasks.push(Object::Task(task));
    }
    if !args.output.is_for_people() {
        out.objects(&tasks, style(args.output), tasks.len() == 1)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Pauses or unpauses a task, and waits until its node has applied the change.
pub(super) async fn set(client: &Client, name: &str, paused: bool, out: &mut Out) -> anyhow::Result<Task> {
    let request =
        PauseTaskRequest { name: name.into(), paused, request_id: request_id(), validate_only: false };
    let task = client.call(async |channel| TasksClient::new(channel).pause(request.clone()).await).await?;
    let judge = |_: &Task, now: Option<&Task>| {
        let now = now.with_context(|| format!("task {name} was deleted while waiting"))?;
        ensure!(
            now.pause_wanted == paused,
            "task {name} has exited, or was paused or unpaused by another request"
        );
        Ok((now.paused == paused).then(|| now.clone()))
    };
    let mut done = within(client, "waiting for the task's node", out, async |out| {
        until(client, &[task], judge, out).await
    })
    .await?;
    done.pop().context("the watch returned no task")
}
