//! Watches containers. One thread per container reads the shim's events and forwards them to the node actor.

use super::Life;
use super::companions::{Run, task_exit};
use crate::instance::{Member, runtime_id};
use agent_core::Event;
use agent_core::backoff::is_stable;
use anyhow::{Context as _, Result};
use container_runtime::{Container, Event as ShimEvent, Events, Exit as ShimExit, Phase, RequestError};
use dray_linux::clock::unix_ms;
use dray_model::ids::InstanceId;
use dray_model::task::Exit;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{broadcast, oneshot};

/// Stack size of a watcher thread. It can be small, because the thread only waits for events and forwards
/// them.
const WATCHER_STACK_BYTES: usize = 128 << 10;
/// Delay before reconnecting to a shim after the connection broke.
const SHIM_RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Watches a container until it exits. The returned receiver gets all other shim events, which a restore
/// needs.
pub(crate) fn watch(
    life: Life,
    id: InstanceId,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let (tell, told) = oneshot::channel();
    // The node actor already knows the container, so its exit can be reported immediately.
    let _ = tell.send(());
    watch_when(told, life, id, container)
}

/// Watches a container that is about to start. Its exit is not reported until `told` fires, because the node
/// actor would otherwise attribute it to an earlier run. If the sender is dropped, the container never
/// started and its exit is not reported.
pub(crate) fn watch_when(
    told: oneshot::Receiver<()>,
    life: Life,
    id: InstanceId,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let run = Run::now(&life, &Member::main(&id))?;
    listen(Member::main(&id), container, run, move |run, ended| {
        if told.blocking_recv().is_err() {
            return;
        }
        run.main_exited(&ended.0);
        let (exit, reason) = task_exit(&life.machine, &id, ended);
        let stable = stable(&life, &id);
        Handle::current().block_on(life.node.happened(&id, Event::Exited { exit, stable, reason }));
    })
}

/// A container's exit status, and the reason if the shim knows one.
pub(super) type Ended = (Exit, Option<String>);

/// Spawns the thread that reads one container's shim events and calls `at_end` when the container exits.
pub(super) fn listen(
    member: Member,
    container: &Container,
    run: Run,
    at_end: impl FnOnce(&Run, Ended) + Send + 'static,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let shim = Shim { events: container.events()?, container: container.clone() };
    let (sender, receiver) = broadcast::channel(64);
    let runtime = Handle::current();
    std::thread::Builder::new()
        .name("watch".into())
        .stack_size(WATCHER_STACK_BYTES)
        .spawn(move || {
            let _entered = runtime.enter();
            let ended = follow(&member, shim, &sender, &run);
            // Close the channel now, so that a listening restore sees immediately that no more events will
            // come.
            drop(sender);
            at_end(&run, ended);
        })
        .context("failed to spawn the container watcher thread")?;
    Ok(receiver)
}

/// Handles shim events until the container exits. Returns the exit status, and the reason if the shim knows
/// one.
fn follow(id: &Member, mut shim: Shim, to: &broadcast::Sender<Arc<ShimEvent>>, run: &Run) -> Ended {
    while let Some(event) = shim.next() {
        match event {
            ShimEvent::Exited { exit } => return (model_exit(&exit), exit.error),
            ShimEvent::Filled { pages, faults, ms } => {
                tracing::info!(instance = %id, pages, faults, ms, "all of the container's memory pages are restored");
                run.tell_filled();
            }
            // The shim sends its current state first on every connection, because earlier events may have
            // been missed.
            ShimEvent::State { state } => {
                if let Some(exit) = state.exit {
                    return (model_exit(&exit), exit.error);
                }
                if state.phase == Phase::Running && !state.filling {
                    run.tell_filled();
                }
            }
            ShimEvent::Restored { .. } if run.has_companions() => run.tell_filled(),
            // Having no receiver is fine: it means that no restore is in progress.
            event => drop(to.send(Arc::new(event))),
        }
    }
    (lost(), None)
}

/// A shim's event stream, which reconnects automatically.
struct Shim {
    container: Container,
    events: Events,
}

impl Shim {
    /// Returns the next event, or `None` if the shim has exited. A broken connection is reestablished.
    fn next(&mut self) -> Option<ShimEvent> {
        loop {
            match self.events.next() {
                Ok(Some(event)) => return Some(event),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(instance = %self.container.instance(), "failed to read shim events: {error}");
                    std::thread::sleep(SHIM_RECONNECT_PAUSE);
                }
            }
            self.events = self.connect()?;
        }
    }

    fn connect(&self) -> Option<Events> {
        loop {
            match self.container.events() {
                Ok(events) => return Some(events),
                Err(RequestError::Connect { .. }) => return None,
                Err(error) => {
                    let error = anyhow::Error::from(error);
                    tracing::warn!(instance = %self.container.instance(), "failed to reconnect to the shim: {error:#}");
                    std::thread::sleep(SHIM_RECONNECT_PAUSE);
                }
            }
        }
    }
}

/// The exit status assumed for a container whose shim has died: killed by SIGKILL along with the shim.
pub(crate) fn lost() -> Exit {
    Exit { code: 137, signal: 9, oom_killed: false, node_oom: false, at_ms: unix_ms() }
}

/// Whether the container ran long enough to reset its restart backoff.
fn stable(life: &Life, id: &InstanceId) -> bool {
    let Ok(Some(state)) = life.machine.runtime.last_state(&runtime_id(id)) else { return false };
    let policy = life.node.assignment().tasks.get(&id.task).map(|task| task.template.restart.clone());
    let ran = state.exit.zip(state.started_at_ms).map(|(exit, at)| exit.finished_at_ms.saturating_sub(at));
    policy.zip(ran).is_some_and(|(policy, ms)| is_stable(&policy, Duration::from_millis(ms)))
}

/// Converts the runtime's exit status to the model's.
pub(crate) fn model_exit(exit: &ShimExit) -> Exit {
    Exit {
        code: exit.code,
        signal: exit.signal.unwrap_or_default(),
        oom_killed: exit.oom,
        node_oom: exit.node_oom,
        at_ms: exit.finished_at_ms,
    }
}
