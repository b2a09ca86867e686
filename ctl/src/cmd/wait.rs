//! `wait`: waits until tasks exit, become ready, or are deleted.

use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use dray_api::Object;
use dray_api::wait::{READY, Verdict};
use dray_client::Client;
use dray_proto::v1::{Task, TaskPhase};
use serde_json::json;

use crate::object::{TaskOrWorkload, only_task, tasks_of};
use crate::output::Printer;
use crate::stream::container::ReportFormat;
use crate::wait::{wait_for_tasks, with_timeout};

const EXAMPLES: &str = "\
Examples:
  # Wait for a container to exit and print its exit code
  clusterctl wait import-0

  # Wait up to 2 minutes for a task to become ready
  clusterctl wait db-0 --for ready --timeout 2m

  # Wait for a task to be deleted
  clusterctl wait web-2 --for delete

Like `docker wait`, this prints one exit code per task and itself exits with 0. A migration does not
count as an exit. To wait for a whole workload, use `clusterctl rollout status`.";

#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Args {
    /// Tasks to wait for
    #[arg(required = true, value_name = "TASK")]
    tasks: Vec<String>,
    /// Condition to wait for
    #[arg(long = "for", value_enum, default_value_t)]
    condition: Condition,
    /// Output format
    #[arg(short, long, value_enum, default_value_t)]
    output: ReportFormat,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
enum Condition {
    /// The container has exited, even if it is then restarted
    #[default]
    Exit,
    /// The task is running and ready
    Ready,
    /// The task has been deleted
    Delete,
}

/// Runs `clusterctl wait`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Printer) -> Result<ExitCode> {
    let tasks = initial_tasks(args, client).await?;
    let judge = |initial: &Task, current: Option<&Task>| outcome(args.condition, initial, current);
    let exit_codes = with_timeout(client, "waiting for the condition", out, async |out| {
        wait_for_tasks(client, &tasks, judge, out).await
    })
    .await?;

    match args.output {
        ReportFormat::Table => {
            // Only `--for exit` yields exit codes, so the other conditions print nothing.
            for code in exit_codes.iter().flatten() {
                out.line(code)?;
            }
        }
        ReportFormat::Json => {
            let items = tasks
                .iter()
                .zip(exit_codes)
                .map(|(task, code)| json!({ "task": task.name(), "exitCode": code }));
            out.json(&json!({ "items": items.collect::<Vec<_>>() }))?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Fetches the named tasks in their initial state, against which the condition is judged.
async fn initial_tasks(args: &Args, client: &Client) -> Result<Vec<Task>> {
    let mut tasks = Vec::new();
    for name in &args.tasks {
        if args.condition == Condition::Delete {
            // A task that doesn't exist counts as deleted already, so it is no error.
            match TaskOrWorkload::parse(name)? {
                TaskOrWorkload::Task(name) => tasks.extend(client.find::<Task>(&name).await?),
                TaskOrWorkload::Workload(name) => tasks.extend(tasks_of(client, &name).await?),
            }
        } else {
            let task_name = only_task(client, name).await?;
            tasks.push(client.get::<Task>(&task_name).await?);
        }
    }
    Ok(tasks)
}

/// Returns `None` until the condition is met, and then the exit code, if the condition has one.
fn outcome(condition: Condition, first: &Task, now: Option<&Task>) -> Result<Option<Option<i32>>> {
    let is_met = match condition {
        Condition::Exit => return Ok(exit_code(first, now)?.map(Some)),
        Condition::Ready => is_ready(first, now)?,
        Condition::Delete => now.is_none(),
    };
    Ok(if is_met { Some(None) } else { None })
}

/// Returns the container's exit code if it isn't running, or if it has exited since the initial
/// state `first`.
fn exit_code(first: &Task, now: Option<&Task>) -> Result<Option<i32>> {
    let Some(now) = now else {
        bail!("task {} was deleted before its node reported an exit code", first.name())
    };

    let has_ended =
        matches!(now.phase(), TaskPhase::Exited | TaskPhase::BackOff | TaskPhase::Stopped);
    match now.last_exit {
        Some(exit) if has_ended || now.last_exit != first.last_exit => Ok(Some(exit.code)),
        None if has_ended => bail!("task {} was stopped without a reported exit code", now.name()),
        Some(_) | None => Ok(None),
    }
}

fn is_ready(first: &Task, now: Option<&Task>) -> Result<bool> {
    let name = first.name();
    let now = now.with_context(|| format!("task {name} was deleted, and will not become ready"))?;
    match now.condition(READY).map(Verdict::from) {
        Some(Verdict::Met(_)) => Ok(true),
        Some(Verdict::Pending(_)) | None => Ok(false),
        Some(Verdict::Failed(why)) => bail!("task {name} will not become ready: {why}"),
    }
}

#[cfg(test)]
mod tests {
    use TaskPhase::{Exited, Running};

    use super::*;

    #[test]
    fn running_container_ignores_previous_exit() {
        let task = |phase: TaskPhase, at_ms: Option<u64>| Task {
            phase: phase.into(),
            last_exit: at_ms.map(|at_ms| dray_proto::v1::Exit {
                code: 3,
                at: dray_proto::time::from_ms(at_ms),
                ..Default::default()
            }),
            ..Default::default()
        };
        let first = task(Running, Some(1));

        for (phase, at_ms, code) in [
            (Running, Some(1), None),
            (Running, None, None),
            (Running, Some(2), Some(3)),
            (Exited, Some(1), Some(3)),
        ] {
            assert_eq!(
                exit_code(&first, Some(&task(phase, at_ms))).unwrap(),
                code,
                "{phase:?} {at_ms:?}"
            );
        }

        assert!(exit_code(&first, None).is_err());
    }
}
