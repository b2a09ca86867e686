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
        InstanceAction::RetainFrozen => "serve post-copy pages",
        InstanceAction::Thaw => "thaw",
        InstanceAction::Cancel => "cancel",
    }
}

/// Performs a reconciler action on a task instance and reports the outcome to the node actor (the
/// agent's main loop).
pub(crate) async fn perform(
    context: ActionContext,
    id: InstanceId,
    action: InstanceAction,
    cancel: CancellationToken,
) {
    // These actions may free the buffers of a migration or checkpoint, so the heap is trimmed
    // afterwards to return that memory to the kernel.
    let may_end_transfer = matches!(
        action,
        InstanceAction::Release
            | InstanceAction::Thaw
            | InstanceAction::Remove
            | InstanceAction::Checkpoint(_)
    );

    let event = match action {
        InstanceAction::Start(task) => start_and_report(&context, &id, &task, &cancel).await,
        InstanceAction::StopSidecar(name) => {
            cancel
                .run_until_cancelled(lifecycle::stop_sidecar(&context.lifecycle, &id, &name))
                .await;
            Some(InstanceEvent::SidecarHandled)
        }
        InstanceAction::StartSidecar(task, name) => {
            let restart = lifecycle::restart_sidecar(&context.lifecycle, &id, &task, &name);
            cancel.run_until_cancelled(restart).await;
            Some(InstanceEvent::SidecarHandled)
        }
        InstanceAction::Prepare(migration) => {
            Some(prepare_for_migration(&context, &id, &migration.task, &cancel).await)
        }
        // No probe may run in a container while it is migrated, checkpointed or being paused.
        InstanceAction::Send(migration) => {
            let _no_probes = context.probe_locks.lock(&id).await;
            Some(send::send(&context.source, &id, &migration, &cancel).await)
        }
        InstanceAction::Checkpoint(order) => {
            let _no_probes = context.probe_locks.lock(&id).await;
            let trial = |chain| receive::try_checkpoint(&context.target, &id, chain, &cancel);
            Some(send::take_checkpoint(&context.source, &id, &order, &cancel, trial).await)
        }
        InstanceAction::Pause => {
            let _no_probes = context.probe_locks.lock(&id).await;
            Some(lifecycle::pause(&context.lifecycle.machine, &id).await)
        }
        InstanceAction::Unpause => Some(lifecycle::unpause(&context.lifecycle.machine, &id).await),
        InstanceAction::Release => Some(receive::release(&context.target, &id).await),
        InstanceAction::Thaw => Some(send::thaw(&context.source, &id).await),
        InstanceAction::Remove => Some(lifecycle::remove(&context.lifecycle, &id).await),
        // The shim reports the container's exit.
        InstanceAction::Stop { signal, grace } => {
            lifecycle::stop(&context.lifecycle, &id, signal, grace).await
        }
        InstanceAction::RetainFrozen => {
            send::retain_frozen(&context.source, &id).await;
            None
        }
        // The node actor cancels actions itself.
        InstanceAction::Cancel => None,
    };

    if let Some(event) = event {
        if let InstanceEvent::StartFailed { message } | InstanceEvent::Broken { message } = &event {
            tracing::warn!("{message}");
        }
        context.lifecycle.node.send_event(&id, event).await;
    }

    if may_end_transfer {
        trim_heap_soon().await;
    }
}

/// Prepares this node to receive a task that migrates here.
async fn prepare_for_migration(
    context: &ActionContext,
    id: &InstanceId,
    task: &TaskAssignment,
    cancel: &CancellationToken,
) -> InstanceEvent {
    let prepare =
        lifecycle::prepare_for_restore(&context.lifecycle, id, task, TcpRestoreMode::Keep);
    match cancellable(cancel, prepare).await {
        Ok(()) => InstanceEvent::Prepared,
        Err(error) => InstanceEvent::Broken { message: format!("{error:#}") },
    }
}

/// Returns the memory that transfers have freed to the kernel, once for all that end at about the
/// same time.
async fn trim_heap_soon() {
    /// Long enough for a drain's transfers to share one trim, which locks the heap.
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
    context: &ActionContext,
    id: &InstanceId,
    task: &TaskAssignment,
    start_reported: oneshot::Receiver<()>,
) -> Result<()> {
    let Some(checkpoint) = &task.restore else {
        return lifecycle::start(&context.lifecycle, id, task, start_reported).await;
    };
    let restored =
        receive::restore_checkpoint(&context.target, id, task, checkpoint, start_reported).await;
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

/// Starts a task and reports that to the node actor. If the start fails, returns the event that the
/// caller must send instead.
async fn start_and_report(
    context: &ActionContext,
    id: &InstanceId,
    task: &TaskAssignment,
    cancel: &CancellationToken,
) -> Option<InstanceEvent> {
    // The container may exit at once. Its watcher holds back the report of the exit until
    // `start_reported` fires, so that the node actor doesn't get the exit before the start.
    let (allow_exit_report, start_reported) = oneshot::channel();
    if let Err(error) = cancellable(cancel, start(context, id, task, start_reported)).await {
        // The error is an `ExitCause` if an init container has failed.
        return Some(match error.downcast() {
            Ok(cause) => InstanceEvent::InitFailed(cause),
            Err(error) => InstanceEvent::StartFailed { message: format!("{error:#}") },
        });
    }

    // Report the health first. An instance's health defaults to ready, so the task would otherwise
    // count as running and ready before it has passed a probe.
    let health = probe::init_health(&context.lifecycle.machine, id, task).await;
    context.lifecycle.node.send_event(id, InstanceEvent::HealthChanged(health)).await;
    context.lifecycle.node.send_event(id, InstanceEvent::Started).await;

    // The container's exit may be reported from now on. If the watcher is gone, it has already
    // reported the exit.
    let _ = allow_exit_report.send(());
    None
}
