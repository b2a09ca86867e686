//! Waits for a task that is being restored from a checkpoint.

use std::time::{Duration, Instant};

use anyhow::Context;
use dray_client::{Client, Selection};
use dray_model::update::UpdatePolicy;
use dray_proto::v1::{Task, TaskPhase};

use super::WatchCache;
use crate::object::status_message;
use crate::output::Printer;
use crate::output::progress::Spinner;

/// How long a restore may keep failing. The cause may be transient. The same as the scheduler's
/// `TASK_START_TIMEOUT`.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time between checks of the deadlines when no watch event arrives. Small beside
/// [`START_TIMEOUT`], which needs no more precision.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until a task that is being restored from a checkpoint is running.
pub(crate) async fn wait_until_restored(
    client: &Client,
    id: &str,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let mut tasks = WatchCache::<Task>::open(client, Selection::any_of("name", [id])).await?;
    let mut spinner = Spinner::new(out);
    let started = Instant::now();
    let mut first_failure: Option<Instant> = None;

    let node = loop {
        let task = tasks.objects.get(id).with_context(|| format!("task/{id} was deleted"))?;
        // There is no progress to report once the task is running.
        let Some(progress) = restore_progress(task) else { break &task.node };
        spinner.set_message(out, progress);
        if task.phase() == TaskPhase::Failed && first_failure.is_none() {
            first_failure = Some(Instant::now());
        }

        let failing_for = first_failure.map(|since| since.elapsed()).unwrap_or_default();
        if let Some(why) = restore_failure(task, started.elapsed(), failing_for) {
            anyhow::bail!(why);
        }

        // Wake up even without a change, because `restore_failure` depends on the time.
        if let Ok(changed) = tokio::time::timeout(POLL_INTERVAL, tasks.changed()).await {
            changed?;
        }
    };

    drop(spinner);
    out.note(format_args!("task/{id} is running on {node}"));
    Ok(())
}

/// Returns the reason to stop waiting for a restore. `failing` is the time since the first failed
/// attempt.
fn restore_failure(task: &Task, waited: Duration, failing: Duration) -> Option<String> {
    let is_stuck = match task.phase() {
        TaskPhase::Exited => task.restoring_from.is_empty(),
        TaskPhase::Failed => failing >= START_TIMEOUT,
        TaskPhase::Pending => waited >= UpdatePolicy::default().progress_deadline,
        _ => false,
    };
    if is_stuck { restore_progress(task) } else { None }
}

/// Returns a progress message for a task that is being restored, or `None` once it is running.
fn restore_progress(task: &Task) -> Option<String> {
    // `restoring_from` holds the checkpoint name until the restored task has run.
    (task.phase() != TaskPhase::Running || !task.restoring_from.is_empty())
        .then(|| status_message(task))
}

#[cfg(test)]
mod tests {
    use dray_api::Object;

    use super::*;

    fn task(phase: TaskPhase) -> Task {
        let message = if phase == TaskPhase::Running { "" } else { "insufficient capacity" };
        Task { phase: phase.into(), message: message.into(), ..Task::named("redis-0") }
    }

    #[test]
    fn restore_completes_when_restored_task_runs() {
        let task = |phase: TaskPhase, restore: &str| {
            restore_progress(&Task { restoring_from: restore.into(), ..task(phase) })
        };
        assert_eq!(task(TaskPhase::Running, ""), None);
        assert!(
            task(TaskPhase::Running, "before").is_some(),
            "the running instance has not been replaced yet"
        );
        let expected = "task/redis-0 is Pending,restoring(before): insufficient capacity";
        assert_eq!(task(TaskPhase::Pending, "before").as_deref(), Some(expected));
    }

    #[test]
    fn restore_that_keeps_failing_ends_the_wait() {
        let restoring = |phase| Task { restoring_from: "before".into(), ..task(phase) };
        let short = Duration::ZERO;
        let long = Duration::from_secs(3600);
        for (task, time, ends) in [
            (restoring(TaskPhase::Failed), short, false),
            (restoring(TaskPhase::Failed), long, true),
            (restoring(TaskPhase::Pending), long, true),
            (restoring(TaskPhase::Preparing), long, false),
            (restoring(TaskPhase::Exited), long, false),
            (task(TaskPhase::Exited), short, true),
        ] {
            assert_eq!(restore_failure(&task, time, time).is_some(), ends, "{task:?}");
        }
    }
}
