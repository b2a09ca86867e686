//! Performs one reconciler action on one instance, and reports the outcome to the node actor.
//!
//! Actions are idempotent and can be repeated after a crash, because each step first checks the current
//! state.

use crate::life::{self, Life};
use crate::probe::{self, Turns};
use crate::receive::{self, Target};
use crate::send::{self, Source};
use agent_core::{Action, Event};
use anyhow::{Context as _, Result, anyhow};
use container_checkpoint::restore::Connections;
use container_runtime::trim_heap;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

/// The agent components that perform reconciler actions. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Parts {
    pub(crate) source: Source,
    pub(crate) life: Life,
    pub(crate) target: Target,
    /// Locks that keep health probes from running while a container is migrated, checkpointed or being
    /// paused.
    pub(crate) turns: Turns,
}

/// An action's name for log messages.
pub(crate) fn name(action: &Action) -> &'static str {
    match action {
        Action::Start(_) => "start",
        Action::Stop { .. } => "stop",
        Action::StopSidecar(_) => "stop sidecar",
        Action::StartSidecar(..) => "restart sidecar",
        Action::Remove => "remove",
        Action::Pause => "pause",
        Action::Unpause => "unpause",
        Action::Prepare(_) => "prepare",
        Action::Send(_) => "send",
        Action::Take(_) => "take checkpoint",
        Action::Release => "release",
        Action::Lend => "serve post-copy pages",
        Action::Thaw => "thaw",
        Action::Cancel => "cancel",
    }
}

/// Performs an action and reports the outcome to the node actor.
pub(crate) async fn perform(parts: Parts, id: InstanceId, action: Action, cancel: CancellationToken) {
    let ends_a_transfer = matches!(action, Action::Release | Action::Thaw | Action::Remove | Action::Take(_));
    let event = match action {
        Action::Start(task) => {
            let (tell, told) = oneshot::channel();
            match cancellable(&cancel, start(&parts, &id, &task, told)).await {
                Ok(()) => {
                    let standing = probe::admit(&parts.life.machine, &id, &task).await;
                    parts.life.node.happened(&id, Event::Examined(standing)).await;
                    parts.life.node.happened(&id, Event::Started).await;
                    // The container's exit may be reported from now on. If the watcher is gone, it has
                    // already reported the exit.
                    let _ = tell.send(());
                    None
                }
                Err(error) => Some(error.downcast().map_or_else(
                    |error| Event::StartFailed { message: format!("{error:#}") },
                    Event::InitFailed,
                )),
            }
        }
        Action::StopSidecar(name) => {
            cancel.run_until_cancelled(life::stop_sidecar(&parts.life, &id, &name)).await;
            Some(Event::SidecarHandled)
        }
        Action::StartSidecar(task, name) => {
            cancel.run_until_cancelled(life::restart_sidecar(&parts.life, &id, &task, &name)).await;
            Some(Event::SidecarHandled)
        }
        Action::Prepare(migration) => {
            cancellable(&cancel, life::prepare(&parts.life, &id, &migration.task, Connections::Keep))
                .await
                .map_or_else(
                    |error| Some(Event::Broken { message: format!("{error:#}") }),
                    |()| Some(Event::Prepared),
                )
        }
        Action::Send(migration) => {
            let _turn = parts.turns.take(&id).await;
            Some(send::send(&parts.source, &id, &migration, &cancel).await)
        }
        Action::Take(order) => {
            let _turn = parts.turns.take(&id).await;
            Some(send::take(&parts.source, &id, &order, &cancel).await)
        }
        Action::Pause => {
            let _turn = parts.turns.take(&id).await;
            Some(life::pause(&parts.life.machine, &id).await)
        }
        Action::Unpause => Some(life::unpause(&parts.life.machine, &id).await),
        Action::Release => Some(receive::release(&parts.target, &id).await),
        Action::Thaw => Some(send::thaw(&parts.source, &id).await),
        Action::Remove => Some(life::remove(&parts.life, &id).await),
        // The shim reports the container's exit.
        Action::Stop { signal, grace } => life::stop(&parts.life, &id, signal, grace).await,
        Action::Lend => {
            send::lend(&parts.source, &id).await;
            None
        }
        Action::Cancel => None,
    };
    if let Some(event) = event {
        if let Event::StartFailed { message } | Event::Broken { message } = &event {
            tracing::warn!(instance = %id, "{message}");
        }
        parts.life.node.happened(&id, event).await;
    }
    if ends_a_transfer {
        // A transfer allocates a lot of memory, so return the freed heap to the OS.
        tokio::task::spawn_blocking(trim_heap);
    }
}

/// Starts a task from its image, or restores it from a checkpoint. The task's exit is not reported until
/// `told` fires.
async fn start(
    parts: &Parts,
    id: &InstanceId,
    task: &TaskAssignment,
    told: oneshot::Receiver<()>,
) -> Result<()> {
    let Some(checkpoint) = &task.restore else { return life::start(&parts.life, id, task, told).await };
    let restored = receive::revive(&parts.target, id, (task, checkpoint), told).await;
    restored.with_context(|| format!("failed to restore checkpoint {checkpoint}"))
}

/// Runs `work` until it completes or is cancelled. The next action cleans up after cancelled work.
async fn cancellable<F>(cancel: &CancellationToken, work: F) -> Result<()>
where
    F: Future<Output = Result<()>>,
{
    tokio::select! {
        done = work => done,
        () = cancel.cancelled() => Err(anyhow!("cancelled because the assignment changed")),
    }
}
