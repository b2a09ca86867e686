//! Watches containers: one thread for each listens to the container's shim, and tells the node task what the shim
//! says.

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

/// The stack of a watching thread, in bytes. The thread only waits and passes on, so it needs little.
const WATCHER_STACK_BYTES: usize = 128 << 10;
/// The pause before a shim is called again after its connection broke.
const SHIM_RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// Watches a container until it has ended. The returned receiver hears everything else that the shim says; a restore
/// needs that.
pub(crate) fn watch(
    life: Life,
    id: InstanceId,
    container: &Container,
) -> Result<broadcast::Receiver<Arc<ShimEvent>>> {
    let (tell, told) = oneshot::channel();
    // The node task knows the container already, so its end may be told at once.
    let _ = tell.send(());
    watch_when(told, life, id, container)
}

/// Watches a container that is about to run. Its end is told only after `told` has come: before that the node task
/// would take it for the end of an earlier run. If `told` is dropped, the container never came to run, and its end
/// isn't told at all.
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

/// How a container has ended, and the reason if the shim knows one.
pub(super) type Ended = (Exit, Option<String>);

/// Starts the thread that listens to one container's shim. The thread calls `at_end` when the container has ended.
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
            // A restore that listens hears at once that the shim says nothing more.
            drop(sender);
            at_end(&run, ended);
        })
        .context("start a watcher")?;
    Ok(receiver)
}

/// Follows a container to its end. Returns how it has ended, and the reason if the shim knows one.
fn follow(id: &Member, mut shim: Shim, to: &broadcast::Sender<Arc<ShimEvent>>, run: &Run) -> Ended {
    while let Some(event) = shim.next() {
        match event {
            ShimEvent::Exited { exit } => return (model_exit(&exit), exit.error),
            ShimEvent::Filled { pages, faults, ms } => {
                tracing::info!(instance = %id, pages, faults, ms, "the container has all of its memory");
                run.tell_filled();
            }
            // A shim begins with the present state, because what happened before may have been missed.
            ShimEvent::State { state } => {
                if let Some(exit) = state.exit {
                    return (model_exit(&exit), exit.error);
                }
                if state.phase == Phase::Running && !state.filling {
                    run.tell_filled();
                }
            }
            ShimEvent::Restored { .. } if run.has_companions() => run.tell_filled(),
            // If nobody listens, no restore is under way.
            event => drop(to.send(Arc::new(event))),
        }
    }
    (lost(), None)
}

/// The connection to a shim, which is made anew when it breaks.
struct Shim {
    container: Container,
    events: Events,
}

impl Shim {
    /// The next event. `None` means that the shim is gone. A connection that breaks doesn't mean that.
    fn next(&mut self) -> Option<ShimEvent> {
        loop {
            match self.events.next() {
                Ok(Some(event)) => return Some(event),
                Ok(None) => {}
                Err(error) => {
                    tracing::warn!(instance = %self.container.instance(), "listen to the shim: {error}");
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
                    tracing::warn!(instance = %self.container.instance(), "listen to the shim again: {error:#}");
                    std::thread::sleep(SHIM_RECONNECT_PAUSE);
                }
            }
        }
    }
}

/// The exit of a container whose shim is gone: the container was killed with it.
pub(crate) fn lost() -> Exit {
    Exit { code: 137, signal: 9, oom_killed: false, node_oom: false, at_ms: unix_ms() }
}

/// Whether the container has run long enough for its restarts to be counted from the beginning again.
fn stable(life: &Life, id: &InstanceId) -> bool {
    let Ok(Some(state)) = life.machine.runtime.last_state(&runtime_id(id)) else { return false };
    let policy = life.node.assignment().tasks.get(&id.task).map(|task| task.template.restart.clone());
    let ran = state.exit.zip(state.started_at_ms).map(|(exit, at)| exit.finished_at_ms.saturating_sub(at));
    policy.zip(ran).is_some_and(|(policy, ms)| is_stable(&policy, Duration::from_millis(ms)))
}

/// Turns an exit that the runtime tells into one of the model.
pub(crate) fn model_exit(exit: &ShimExit) -> Exit {
    Exit {
        code: exit.code,
        signal: exit.signal.unwrap_or_default(),
        oom_killed: exit.oom,
        node_oom: exit.node_oom,
        at_ms: exit.finished_at_ms,
    }
}
