//! What becomes of a task after its move was aborted. The log says "aborted" at once, but only the source can let the task run
//! again, and that may take minutes.

use crate::client::Client;
use crate::object::{self, Kind, Object, is_running, task_status};
use crate::output::Out;
use crate::output::progress::Waiting;
use dray_proto::v1::{Migration, Motion, Task};
use std::time::Duration;
use tonic::Code;

const THAW_LOOK_PAUSE: Duration = Duration::from_millis(100);

/// Waits until the source has let go of the task, or is no longer heard from.
pub(super) async fn until_let_go(
    client: &Client,
    migration: &Migration,
    out: &mut Out,
) -> anyhow::Result<()> {
    let mut waiting = Waiting::new(out);
    let is_held = |task: Task| {
        task.motion() != Motion::Unspecified
            && task.epoch == migration.epoch
            && task.migration.is_empty()
            && !task.silent
    };
    while task(client, migration).await?.is_some_and(is_held) {
        waiting.say(out, format!("{}: waiting until {} lets it run on", migration.task, migration.source));
        tokio::time::sleep(THAW_LOOK_PAUSE).await;
    }
    Ok(())
}

/// Says how the task does now: `runs on node-1 as before`.
pub(super) async fn fate(client: &Client, migration: &Migration) -> anyhow::Result<String> {
    let Some(task) = task(client, migration).await? else { return Ok("was deleted".into()) };
    let began_ms = migration.history.first().map_or(0, |time| time.at_ms);
    let is_same_run =
        task.epoch == migration.epoch && task.last_exit.is_none_or(|exit| exit.at_ms < began_ms);
    Ok(match (is_running(&task), is_same_run) {
        (true, true) => format!("runs on {} as before", task.node),
        (true, false) => format!("runs on {}, but was started anew or moved meanwhile", task.node),
        (false, _) => format!("is {} on {}", task_status(&task), task.node),
    })
}

async fn task(client: &Client, migration: &Migration) -> anyhow::Result<Option<Task>> {
    match object::get(client, Kind::Task, &migration.task).await {
        Ok(Object::Task(task)) => Ok(Some(task)),
        Err(error) if error.code() != Some(Code::NotFound) => Err(error.into()),
        Ok(_) | Err(_) => Ok(None),
    }
}
