//! Watches containers. One thread per container reads the events of its shim (parent process) and
//! forwards them to the node actor (the agent's main event loop).

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_agent_core::backoff::is_stable;
use dray_host::clock::unix_ms;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::task::Exit;
use dray_runtime::{
    Container, ContainerEvents, ContainerExit as ShimExit, ContainerPhase, RequestError, ShimEvent,
};
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};

use super::Lifecycle;
use super::completion::{needs_output_sync, sync_output};
use super::run::{ContainerRun, ExitInfo};
use crate::instance::{InstanceContainer, exit_cause, lost_writes, runtime_id};
use crate::machine::Machine;

/// Stack size of the thread that watches one container. It can be small, because the thread only
/// waits for events and forwards them.
const WATCHER_STACK_BYTES: usize = 128 << 10;
/// Delay before reconnecting to a container's shim (parent process) after the connection broke.
/// Short, because the container's exit goes unnoticed meanwhile.
const SHIM_RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// Watches a container until it exits. The returned receiver gets all other events from the
/// container's shim, such as the progress of a restore.
pub(crate) fn watch(
    lifecycle: Lifecycle,
    id: InstanceId,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let (sender, start_reported) = oneshot::channel();
    // The node actor already knows the container, so its exit can be reported immediately.
    let _ = sender.send(());
    watch_after(start_reported, lifecycle, id, container)
}

/// Watches a container that is about to start. Its exit is not reported until `start_reported`
/// fires, because the agent would otherwise attribute the exit to an earlier run. If the sender is
/// dropped, the container never started and its exit is not reported.
pub(crate) fn watch_after(
    start_reported: oneshot::Receiver<()>,
    lifecycle: Lifecycle,
    id: InstanceId,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let run = ContainerRun::current(&lifecycle, &InstanceContainer::main(&id))?;
    spawn_watcher(InstanceContainer::main(&id), container, run, move |run, ended| {
        if start_reported.blocking_recv().is_err() {
            return;
        }

        report_exit(run, &id, ended);
    })
}

/// Reports the exit of a task's main container, and then that of the whole task.
fn report_exit(run: &ContainerRun, id: &InstanceId, mut main: ExitInfo) {
    let lifecycle = &run.lifecycle;
    let machine = &lifecycle.machine;
    let has_sidecars_to_stop = run.main_exited(&main.0);

    // Nothing is reported about a task that is no longer assigned, so it needs no sync.
    let task = lifecycle.node.task(id).ok();
    let to_sync = task.filter(|task| needs_output_sync(machine, id, Some(task), &main.0));
    if let Some(task) = &to_sync {
        main = exit_after_sync(lifecycle, id, task, main);
    }

    // The sidecars may take their whole grace period. The exit is synced and reported first, or a
    // failure of the node in that time would run a completed task again.
    if has_sidecars_to_stop {
        let (exit, _) = task_exit(machine, id, main.clone());
        run.send_event(InstanceEvent::MainExited { exit });
        run.stop_sidecars();

        // The sidecars may have written more while they stopped.
        if let Some(task) = &to_sync {
            main = exit_after_sync(lifecycle, id, task, main);
        }
    }

    let (exit, reason) = task_exit(machine, id, main);
    // An application may exit on a write error before the agent has noticed the cause.
    let reason = reason.or_else(|| lost_writes(machine, id));
    let stable = ran_long_enough_to_reset_backoff(lifecycle, id);
    run.send_event(InstanceEvent::Exited { exit, stable, reason });
}

/// Spawns the thread that reads the events of one container's shim and calls `on_exit` when the
/// container exits. The returned receiver gets the events that the thread doesn't handle itself.
pub(super) fn spawn_watcher(
    member: InstanceContainer,
    container: &Container,
    run: ContainerRun,
    on_exit: impl FnOnce(&ContainerRun, ExitInfo) + Send + 'static,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let shim = ShimEventStream { events: container.events()?, container: container.clone() };
    let (sender, receiver) = broadcast::channel(64);
    let runtime = Handle::current();
    std::thread::Builder::new()
        .name("watch".into())
        .stack_size(WATCHER_STACK_BYTES)
        .spawn(move || {
            let _entered = runtime.enter();
            let exit = handle_events_until_exit(&member, shim, &sender, &run);
            // Close the channel now, so that a listening restore sees immediately that no more
            // events will come.
            drop(sender);
            on_exit(&run, exit);
            free_tmpfs_mounts(run.lifecycle.machine.clone(), member);
        })
        .context("failed to spawn the container watcher thread")?;

    Ok(receiver)
}

/// Frees an exited container's memory on a worker thread, because the watcher's stack is too small.
fn free_tmpfs_mounts(machine: Machine, member: InstanceContainer) {
    tokio::task::spawn_blocking(move || {
        if let Err(error) = machine.runtime.free_tmpfs_mounts(&runtime_id(&member)) {
            let error = anyhow::Error::from(error);
            tracing::warn!(
                instance = %member,
                "failed to free the container's tmpfs mounts: {error:#}"
            );
        }
    });
}

/// Handles the events of a container's shim until the container exits. Returns the exit status, and
/// the reason if the shim knows one.
///
/// A restored container may run before all its memory pages have arrived. The task is *filled* once
/// none of its containers lacks pages.
/// Events that aren't handled here go to `other_events`, where a restore listens.
fn handle_events_until_exit(
    id: &InstanceContainer,
    mut shim: ShimEventStream,
    other_events: &broadcast::Sender<Arc<ShimEvent>>,
    run: &ContainerRun,
) -> ExitInfo {
    while let Some(event) = shim.next() {
        match event {
            ShimEvent::Exited { exit } => return exit_info(Some(exit)),
            ShimEvent::PagesLoaded { pages, faults, ms } => {
                tracing::info!(
                    instance = %id,
                    pages,
                    faults,
                    ms,
                    "all of the container's memory pages are restored"
                );
                run.report_if_filled();
            }
            // The shim sends its current state first on every connection, because earlier events
            // may have been missed.
            ShimEvent::State { state } => {
                if state.exit.is_some() {
                    return exit_info(state.exit);
                }
                if state.phase == ContainerPhase::Running && !state.loading_pages {
                    run.report_if_filled();
                }
            }
            // A task with several containers isn't filled until all of them are restored, and this
            // one may be the last.
            ShimEvent::Restored { .. } if run.is_multi_container => run.report_if_filled(),
            // Having no receiver is fine: it means that no restore is in progress.
            event => drop(other_events.send(Arc::new(event))),
        }
    }

    // The shim has died without reporting an exit.
    (sigkill_exit(), None)
}

/// The event stream from a container's shim (parent process), which reconnects automatically.
struct ShimEventStream {
    container: Container,
    events: ContainerEvents,
}

impl ShimEventStream {
    /// Returns the next event from the container's shim, or `None` if the shim has exited. A broken
    /// connection is reestablished.
    fn next(&mut self) -> Option<ShimEvent> {
        loop {
            match self.events.next() {
                Ok(Some(event)) => return Some(event),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(
                        instance = %self.container.instance(),
                        "failed to read shim events: {error}"
                    );
                    std::thread::sleep(SHIM_RECONNECT_DELAY);
                }
            }

            self.events = self.connect()?;
        }
    }

    fn connect(&self) -> Option<ContainerEvents> {
        loop {
            match self.container.events() {
                Ok(events) => return Some(events),
                Err(RequestError::Connect { .. }) => return None,
                Err(error) => {
                    let error = anyhow::Error::from(error);
                    tracing::warn!(
                        instance = %self.container.instance(),
                        "failed to reconnect to the shim: {error:#}"
                    );
                    std::thread::sleep(SHIM_RECONNECT_DELAY);
                }
            }
        }
    }
}

/// The exit status of a container that SIGKILL has just killed. It is also assumed for a container
/// whose shim has died, because the container is killed along with its shim.
pub(crate) fn sigkill_exit() -> Exit {
    Exit { code: 137, signal: 9, oom_killed: false, node_oom: false, at_ms: unix_ms() }
}

/// The exit that a container's shim has recorded, or [`sigkill_exit`] if it has recorded none.
pub(crate) fn exit_info(exit: Option<ShimExit>) -> ExitInfo {
    exit.map_or((sigkill_exit(), None), |exit| (model_exit(&exit), exit.error))
}

/// Syncs the writes of a task that the exit of its main container completes. Returns that exit, or
/// a failure if the outcome of the sync can't be recorded.
fn exit_after_sync(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    main: ExitInfo,
) -> ExitInfo {
    match Handle::current().block_on(sync_output(lifecycle, id, Some(task))) {
        Ok(()) => main,
        Err(error) => {
            (sigkill_exit(), Some(format!("failed to sync the task's writes: {error:#}")))
        }
    }
}

/// A task's exit status: that of the container recorded as the cause, or else that of the main
/// container.
fn task_exit(machine: &Machine, id: &InstanceId, main: ExitInfo) -> ExitInfo {
    exit_cause(machine, id).map_or(main, |cause| (cause.exit, Some(cause.to_string())))
}

fn ran_long_enough_to_reset_backoff(lifecycle: &Lifecycle, id: &InstanceId) -> bool {
    let Ok(Some(state)) = lifecycle.machine.last_state(id) else { return false };
    let policy =
        lifecycle.node.assignment().tasks.get(&id.task).map(|task| task.template.restart.clone());
    let ran = state
        .exit
        .zip(state.started_at_ms)
        .map(|(exit, at)| exit.finished_at_ms.saturating_sub(at));
    policy.zip(ran).is_some_and(|(policy, ms)| is_stable(&policy, Duration::from_millis(ms)))
}

/// Converts the container runtime's exit status to the [`Exit`] that is reported to the scheduler.
pub(crate) fn model_exit(exit: &ShimExit) -> Exit {
    Exit {
        code: exit.code,
        signal: exit.signal.unwrap_or_default(),
        oom_killed: exit.oom,
        node_oom: exit.node_oom,
        at_ms: exit.finished_at_ms,
    }
}
