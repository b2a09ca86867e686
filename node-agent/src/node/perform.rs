//! Performs one reconciler action (such as start, stop or send) on one task instance, and reports
//! the outcome to the node actor (the agent's main loop).
//!
//! Actions are idempotent and can be repeated after a crash, because each step first checks the
//! current state.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use dray_agent_core::{InstanceAction, InstanceEvent};
use dray_migration::restore::TcpRestoreMode;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_runtime::trim_heap;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

use crate::lifecycle::{self, Lifecycle};
use crate::probe::{self, ProbeLocks};
use crate::receive::{self, MigrationTarget};
use crate::send::{self, MigrationSource};

/// The agent components that perform reconciler actions. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ActionContext {
    pub(crate) source: MigrationSource,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) target: MigrationTarget,
    /// Locks that keep health probes from running while a container is migrated, checkpointed or
    /// being paused.
    pub(crate) probe_locks: ProbeLocks,
}

/// A reconciler action's name for log messages.
pub(crate) fn name(action: &InstanceAction) -> &'static str {
    match action {
        InstanceAction::Start(_) => "start",
        InstanceAction::Stop { .. } => "stop",
        InstanceAction::StopSidecar(_) => "stop sidecar",
        InstanceAction::StartSidecar(..) => "restart sidecar",
        InstanceAction::Remove => "remove",
        InstanceAction::Pause => "pause",
        InstanceAction::Unpause => "unpause",
        InstanceAction::Prepare(_) => "prepare",
        InstanceAction::Send(_) => "send",
        InstanceAction::Checkpoint(_) => "take checkpoint",
        InstanceAction::Release => "release",
        InstanceAction::Retain => "serve post-copy pages",
        InstanceAction::Thaw => "thaw",
        InstanceAction::Cancel => "cancel",
    }
}

/// Performs a reconciler action on a task instance and reports the outcome to the node actor (the
/// agent's main loop).
pub(crate) async fn perform(
    parts: ActionContext,
    id: InstanceId,
    action: InstanceAction,
    cancel: CancellationToken,
) {
    let may_end_transfer = matches!(
        action,
        InstanceAction::Release
            | InstanceAction::Thaw
            | InstanceAction::Remove
            | InstanceAction::Checkpoint(_)
    );

    let event = match action {
        InstanceAction::Start(task) => start_and_report(&parts, &id, &task, &cancel).await,
        InstanceAction::StopSidecar(name) => {
            cancel.run_until_cancelled(lifecycle::stop_sidecar(&parts.lifecycle, &id, &name)).await;
            Some(InstanceEvent::SidecarHandled)
        }
        InstanceAction::StartSidecar(task, name) => {
            cancel
                .run_until_cancelled(lifecycle::restart_sidecar(
                    &parts.lifecycle,
                    &id,
                    &task,
                    &name,
                ))
                .await;
            Some(InstanceEvent::SidecarHandled)
        }
        InstanceAction::Prepare(migration) => {
            let prepare =
                lifecycle::prepare(&parts.lifecycle, &id, &migration.task, TcpRestoreMode::Keep);
            let broken = |error| InstanceEvent::Broken { message: format!("{error:#}") };
            Some(
                cancellable(&cancel, prepare)
                    .await
                    .map_or_else(broken, |()| InstanceEvent::Prepared),
            )
        }
        InstanceAction::Send(migration) => {
            let _guard = parts.probe_locks.lock(&id).await;
            Some(send::send(&parts.source, &id, &migration, &cancel).await)
        }
        InstanceAction::Checkpoint(order) => {
            let _guard = parts.probe_locks.lock(&id).await;
            Some(send::take_checkpoint(&parts.source, &id, &order, &cancel).await)
        }
        InstanceAction::Pause => {
            let _guard = parts.probe_locks.lock(&id).await;
            Some(lifecycle::pause(&parts.lifecycle.machine, &id).await)
        }
        InstanceAction::Unpause => Some(lifecycle::unpause(&parts.lifecycle.machine, &id).await),
        InstanceAction::Release => Some(receive::release(&parts.target, &id).await),
        InstanceAction::Thaw => Some(send::thaw(&parts.source, &id).await),
        InstanceAction::Remove => Some(lifecycle::remove(&parts.lifecycle, &id).await),
        // The shim reports the container's exit.
        InstanceAction::Stop { signal, grace } => {
            lifecycle::stop(&parts.lifecycle, &id, signal, grace).await
        }
        InstanceAction::Retain => {
            send::retain_frozen(&parts.source, &id).await;
            None
        }
        // The node actor cancels actions itself.
        InstanceAction::Cancel => None,
    };

    if let Some(event) = event {
        if let InstanceEvent::StartFailed { message } | InstanceEvent::Broken { message } = &event {
            tracing::warn!("{message}");
        }
        parts.lifecycle.node.send_event(&id, event).await;
    }

    if may_end_transfer {
        trim_heap_soon().await;
    }
}

/// Returns the memory that transfers have freed to the kernel, once for all that end at about the
/// same time.
async fn trim_heap_soon() {
    const DELAY: Duration = Duration::from_secs(1);
    static WAITING: Semaphore = Semaphore::const_new(1);

    if let Ok(_permit) = WAITING.try_acquire() {
        tokio::time::sleep(DELAY).await;
        tokio::task::spawn_blocking(trim_heap);
    }
}

/// Starts a task from its container images, or restores it from a checkpoint. The task's exit is
/// not reported until `start_reported` fires.
async fn start(
    parts: &ActionContext,
    id: &InstanceId,
    task: &TaskAssignment,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    let Some(checkpoint) = &task.restore else {
        return lifecycle::start(&parts.lifecycle, id, task, start_reported).await;
    };
    let restored =
        receive::restore_checkpoint(&parts.target, id, (task, checkpoint), start_reported).await;
    restored.with_context(|| format!("failed to restore checkpoint {checkpoint}"))
}

/// Runs `work` until it completes or is cancelled. Whatever cancelled work leaves behind is cleaned
/// up by the next reconciler action on the task.
async fn cancellable(
    cancel: &CancellationToken,
    work: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::select! {
        done = work => done,
        () = cancel.cancelled() => Err(anyhow!("cancelled because the assignment changed")),
    }
}

/// Starts a task, and reports its health before its start. Returns the event to send if the start
/// failed.
async fn start_and_report(
    parts: &ActionContext,
    id: &InstanceId,
    task: &TaskAssignment,
    cancel: &CancellationToken,
) -> Option<InstanceEvent> {
    let (sender, start_reported) = oneshot::channel();
    if let Err(error) = cancellable(cancel, start(parts, id, task, start_reported)).await {
        let failed = |error| InstanceEvent::StartFailed { message: format!("{error:#}") };
        // The error is an `ExitCause` if an init container has failed.
        return Some(error.downcast().map_or_else(failed, InstanceEvent::InitFailed));
    }

    let health = probe::init_health(&parts.lifecycle.machine, id, task).await;
    parts.lifecycle.node.send_event(id, InstanceEvent::HealthChanged(health)).await;
    parts.lifecycle.node.send_event(id, InstanceEvent::Started).await;

    // The container's exit may be reported from now on. If the watcher is gone, it has already
    // reported the exit.
    let _ = sender.send(());
    None
}
