//! Waits for tasks to reach a state.

use anyhow::{Context, Result, ensure};
use dray_api::Object as _;
use dray_client::{Client, Selection, request_id};
use dray_proto::v1::task_service_client::TaskServiceClient;
use dray_proto::v1::{PauseTaskRequest, Task};

use super::{WatchCache, with_timeout};
use crate::object::status_message;
use crate::output::Printer;
use crate::output::progress::Spinner;

/// Pauses or unpauses a task, and waits until its node has applied the change.
pub(crate) async fn set_paused(
    client: &Client,
    name: &str,
    paused: bool,
    out: &mut Printer,
) -> Result<Task> {
    let request = PauseTaskRequest {
        name: name.into(),
        paused: Some(paused),
        request_id: request_id(),
        ..Default::default()
    };
    let task = client
        .call(async |channel| TaskServiceClient::new(channel).pause_task(request.clone()).await)
        .await?;

    let judge = |_: &Task, current: Option<&Task>| judge_pause(name, paused, current);
    let mut done = with_timeout(client, "waiting for the task's node", out, async |out| {
        wait_for_tasks(client, &[task], judge, out).await
    })
    .await?;
    done.pop().context("the watch returned no task")
}

/// Returns the task once its node has paused or unpaused it, as `paused` asks.
fn judge_pause(name: &str, paused: bool, current: Option<&Task>) -> Result<Option<Task>> {
    let current = current.with_context(|| format!("task {name} was deleted while waiting"))?;
    ensure!(
        current.pause_requested == paused,
        "task {name} has exited, or was paused or unpaused by another request"
    );

    let is_applied = current.paused == paused;
    Ok(is_applied.then(|| current.clone()))
}

/// Watches tasks until `judge` has returned a result for each. `judge` receives a task's initial
/// state and its current state, which is `None` once the task is deleted.
pub(crate) async fn wait_for_tasks<T>(
    client: &Client,
    tasks: &[Task],
    judge: impl Fn(&Task, Option<&Task>) -> Result<Option<T>>,
    out: &mut Printer,
) -> Result<Vec<T>> {
    if tasks.is_empty() {
        return Ok(Vec::new());
    }

    let mut cache =
        WatchCache::<Task>::open(client, Selection::any_of("name", tasks.iter().map(Task::name)))
            .await?;
    let mut spinner = Spinner::new(out);
    let mut results: Vec<Option<T>> = tasks.iter().map(|_| None).collect();

    loop {
        for (initial, result) in tasks.iter().zip(&mut results) {
            if result.is_none() {
                *result = judge(initial, cache.objects.get(initial.name()))?;
            }
        }

        // The spinner shows the first task that has no result yet.
        let Some(pending) = results.iter().position(Option::is_none) else {
            return Ok(results.into_iter().flatten().collect());
        };
        if let Some(task) = cache.objects.get(tasks[pending].name()) {
            spinner.set_message(out, status_message(task));
        }

        cache.changed().await?;
    }
}
