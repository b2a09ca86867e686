//! `wait`: waits until tasks exit, become ready, or are deleted.

use crate::client::Client;
use crate::object::{self, Object, ObjectKind, bare_name};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::stream::container::ReportFormat;
use crate::wait::with_timeout;
use crate::watch::{Watch, WatchEvent};
use anyhow::{Result, bail};
use dray_proto::v1::{Task, TaskPhase};
use serde_json::json;
use std::collections::BTreeMap;
use std::process::ExitCode;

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
    let mut tasks = Vec::new();
    for name in &args.tasks {
        let name = bare_name(ObjectKind::Task, name)?;
        match args.condition {
            Condition::Delete => tasks.extend(object::find::<Task>(client, &name).await?),
            Condition::Exit | Condition::Ready => tasks.push(object::get_as(client, &name).await?),
        }
    }
    let judge = |first: &Task, now: Option<&Task>| match args.condition {
        Condition::Exit => Ok(exit_code(first, now)?.map(Some)),
        Condition::Ready => Ok(is_ready(first, now)?.then_some(None)),
        Condition::Delete => Ok(now.is_none().then_some(None)),
    };
    let codes = with_timeout(client, "waiting for the condition", out, async |out| {
        wait_for_tasks(client, &tasks, judge, out).await
    })
    .await?;
    match args.output {
        ReportFormat::Table => codes.iter().flatten().try_for_each(|code| out.line(code))?,
        ReportFormat::Json => {
            let items =
                tasks.iter().zip(codes).map(|(task, code)| json!({ "task": task.id, "exitCode": code }));
            out.json(&json!({ "items": items.collect::<Vec<_>>() }))?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns the container's exit code if it isn't running, or if it has exited since the initial state
/// `first`.
fn exit_code(first: &Task, now: Option<&Task>) -> Result<Option<i32>> {
    let Some(now) = now else { bail!("task {} was deleted before its node reported an exit code", first.id) };
    let has_ended = matches!(now.phase(), TaskPhase::Exited | TaskPhase::Backoff | TaskPhase::Stopped);
    match now.last_exit {
        Some(exit) if has_ended || now.last_exit != first.last_exit => Ok(Some(exit.code)),
        None if has_ended => bail!("task {} was stopped without a reported exit code", now.id),
        Some(_) | None => Ok(None),
    }
}

fn is_ready(first: &Task, now: Option<&Task>) -> Result<bool> {
    match now.filter(|now| now.phase() != TaskPhase::Exited) {
        Some(now) => Ok(object::is_ready(now)),
        None => bail!("task {} has exited or was deleted, and will not become ready", first.id),
    }
}

/// Watches tasks until `judge` has returned a result for each. `judge` receives a task's initial state and
/// its current state, which is `None` once the task is deleted.
pub(super) async fn wait_for_tasks<T>(
    client: &Client,
    tasks: &[Task],
    judge: impl Fn(&Task, Option<&Task>) -> Result<Option<T>>,
    out: &mut Printer,
) -> Result<Vec<T>> {
    let workloads = tasks.iter().map(|task| task.workload.clone()).collect();
    let mut watch = Watch::of_workloads(client, ObjectKind::Task, workloads).await?;
    let mut waiting = Spinner::new(out);
    let mut results: Vec<Option<T>> = tasks.iter().map(|_| None).collect();
    let (mut known, mut is_synced) = (BTreeMap::new(), false);
    while let Some(open) = results.iter().position(Option::is_none) {
        if let Some(task) = known.get(&tasks[open].id).filter(|_| is_synced) {
            waiting.set_message(out, object::status_message(task));
        }
        match watch.next().await? {
            WatchEvent::Updated(Object::Task(task)) => drop(known.insert(task.id.clone(), task)),
            WatchEvent::Updated(_) => {}
            WatchEvent::Removed(object) => drop(known.remove(&object.name())),
            WatchEvent::Synced => is_synced = true,
            WatchEvent::Restarted => (known, is_synced) = (BTreeMap::new(), false),
        }
        for (first, result) in
            tasks.iter().zip(&mut results).filter(|(_, result)| is_synced && result.is_none())
        {
            *result = judge(first, known.get(&first.id))?;
        }
    }
    Ok(results.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use TaskPhase::{Exited, Running};

    #[test]
    fn running_container_ignores_previous_exit() {
        let task = |phase: TaskPhase, at_ms: Option<u64>| Task {
            phase: phase.into(),
            last_exit: at_ms.map(|at_ms| dray_proto::v1::Exit { code: 3, at_ms, ..Default::default() }),
            ..Default::default()
        };
        let first = task(Running, Some(1));
        for (phase, at_ms, code) in [
            (Running, Some(1), None),
            (Running, None, None),
            (Running, Some(2), Some(3)),
            (Exited, Some(1), Some(3)),
        ] {
            assert_eq!(exit_code(&first, Some(&task(phase, at_ms))).unwrap(), code, "{phase:?} {at_ms:?}");
        }
        assert!(exit_code(&first, None).is_err());
    }
}
