//! `wait`: waits until tasks exit, become ready, or are deleted, or until workloads are ready.

use std::ops::ControlFlow;
use std::process::ExitCode;

use anyhow::{Context, Result, bail};
use dray_api::Object;
use dray_api::wait::{READY, Verdict};
use dray_client::Client;
use dray_proto::v1::{Task, TaskPhase, Workload};
use serde_json::json;

use crate::object::{TaskOrWorkload, only_task, tasks_of};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::stream::container::ReportFormat;
use crate::wait::{exit_code_after_rollback, wait_for_tasks, with_timeout};

const EXAMPLES: &str = "\
Examples:
  # Wait for a container to exit and print its exit code
  clusterctl wait import-0

  # Wait up to 2 minutes for a task to become ready
  clusterctl wait db-0 --for ready --timeout 2m

  # Wait for a whole workload to become ready
  clusterctl wait workload/web --for ready

  # Wait for a task to be deleted
  clusterctl wait web-2 --for delete

Like `docker wait`, this prints one exit code per task and itself exits with 0. A migration does not
count as an exit. Waiting for a workload to be ready fails if its latest release was rolled back.
The rollback is awaited first: the exit code is 3 if the previous release serves again, else 1.";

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
    /// The task is running and ready, or the workload is ready
    Ready,
    /// The task has been deleted
    Delete,
}

/// What the command waits for.
#[derive(Default)]
struct Targets {
    /// The tasks in their initial state, against which the condition is judged.
    tasks: Vec<Task>,
    /// The names of the workloads that must become ready.
    workloads: Vec<String>,
}

/// Runs `clusterctl wait`.
pub(crate) async fn run(args: &Args, client: &Client, out: &mut Printer) -> Result<ExitCode> {
    let Targets { tasks, workloads } = find_targets(args, client).await?;
    let judge = |initial: &Task, current: Option<&Task>| outcome(args.condition, initial, current);
    let mut own_code = ExitCode::SUCCESS;
    let exit_codes = with_timeout(client, "waiting for the condition", out, async |out| {
        for name in &workloads {
            if let Err(error) = wait_for_workload(client, name, out).await {
                own_code = exit_code_after_rollback(error, name, client, out).await?;
            }
        }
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
            let item =
                |task: &Task, code: Option<i32>| json!({ "task": task.name(), "exitCode": code });
            let mut items: Vec<_> =
                tasks.iter().zip(exit_codes).map(|(task, code)| item(task, code)).collect();
            for name in &workloads {
                items.extend(tasks_of(client, name).await?.iter().map(|task| item(task, None)));
            }
            out.json(&json!({ "items": items }))?;
        }
    }

    Ok(own_code)
}

async fn find_targets(args: &Args, client: &Client) -> Result<Targets> {
    let mut targets = Targets::default();
    for text in &args.tasks {
        match (args.condition, TaskOrWorkload::parse(text)?) {
            // A task that doesn't exist counts as deleted already, so it is no error.
            (Condition::Delete, TaskOrWorkload::Task(name)) => {
                targets.tasks.extend(client.find::<Task>(&name).await?);
            }
            (Condition::Delete, TaskOrWorkload::Workload(name)) => {
                targets.tasks.extend(tasks_of(client, &name).await?);
            }
            (Condition::Ready, TaskOrWorkload::Workload(name)) => targets.workloads.push(name),
            (Condition::Ready | Condition::Exit, _) => {
                let name = only_task(client, text).await?;
                targets.tasks.push(client.get::<Task>(&name).await?);
            }
        }
    }
    Ok(targets)
}

/// Waits until the schedulers find a workload ready, and shows meanwhile what is missing.
async fn wait_for_workload(client: &Client, name: &str, out: &mut Printer) -> Result<()> {
    let mut spinner = Spinner::new(out);
    let show_progress = client.watch_until(name, |workload: Option<&Workload>| {
        let ready = workload.and_then(|workload| workload.condition(READY));
        if let Some(Verdict::Pending(why)) = ready.map(Verdict::from) {
            spinner.set_message_quietly(out, format!("workload/{name}: {why}"));
        }
        ControlFlow::<()>::Continue(())
    });

    // Cancel-safe: both arms only read.
    tokio::select! {
        ready = client.wait::<Workload>(name, READY) => Ok(ready.map(drop)?),
        watched = show_progress => Ok(watched?),
    }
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
