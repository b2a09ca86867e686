//! Reports the state of a task after an aborted migration. The Raft log records the abort
//! immediately, but only the source node can thaw the task, which may take minutes.

use dray_client::{Client, Selection};
use dray_proto::time::WireTime;
use dray_proto::v1::{Migration, Task, TransferPhase};

use crate::object::{is_running, task_status};
use crate::output::Printer;
use crate::output::progress::Spinner;
use crate::wait::WatchCache;

/// After an aborted migration, waits until the source node has resumed the task, or has stopped
/// sending heartbeats.
pub(super) async fn wait_until_released(
    client: &Client,
    migration: &Migration,
    out: &mut Printer,
) -> anyhow::Result<()> {
    let selection = Selection::any_of("name", [&migration.task]);
    let mut tasks = WatchCache::<Task>::open(client, selection).await?;
    let mut waiting = Spinner::new(out);
    while tasks.objects.get(&migration.task).is_some_and(|task| is_held(task, migration)) {
        waiting.set_message(
            out,
            format!("{}: waiting for {} to resume the task", migration.task, migration.source),
        );
        tasks.changed().await?;
    }

    Ok(())
}

/// Whether a task's node is responsive, and has yet to undo the aborted `migration`.
fn is_held(task: &Task, migration: &Migration) -> bool {
    task.transfer_phase() != TransferPhase::Unspecified
        && task.epoch == migration.epoch
        && task.migration.is_empty()
        && !task.node_silent
}

/// Describes a task's state after its migration was aborted, such as `is still running on node-1`.
pub(super) async fn describe_task_state(
    client: &Client,
    migration: &Migration,
) -> anyhow::Result<String> {
    let Some(task) = client.find::<Task>(&migration.task).await? else {
        return Ok("was deleted".into());
    };

    let began_ms = migration.history.first().map_or(0, |time| time.at.ms());
    let is_same_run =
        task.epoch == migration.epoch && task.last_exit.is_none_or(|exit| exit.at.ms() < began_ms);
    Ok(match (is_running(&task), is_same_run) {
        (true, true) => format!("is still running on {}", task.node),
        (true, false) => {
            format!("is running on {}, but has since been restarted or migrated", task.node)
        }
        (false, _) => format!("is {} on {}", task_status(&task), task.node),
    })
}
