//! Stops containers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_model::DesiredState;
use dray_model::assignment::{ImageAssignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_model::signal::signal_number;
use dray_runtime::{Adopted, Container};
use futures::future::join_all;
use tokio::time::timeout;

use super::Lifecycle;
use super::bundle::stop_signal;
use super::pause::ensure_unpaused;
use crate::instance::{InstanceContainer, reconnect_to_shim};
use crate::machine::Machine;
use crate::probe::run_pre_stop;

/// Delay before retrying a failed container stop. Small beside a grace period, yet a lasting
/// failure doesn't make the agent spin.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a stop waits for the container's shim to answer, even if no grace period is left.
/// Generous for a working shim, which answers in milliseconds.
const SHIM_WAIT_MIN: Duration = Duration::from_secs(1);
/// What a container has between the stop signal and SIGKILL if its `preStop` hook has used up the
/// grace period. Kubernetes gives the same.
const GRACE_AFTER_HOOK_MIN: Duration = Duration::from_secs(2);

/// Takes a task out of service, runs its `preStop` hooks, sends the stop signal, and kills the
/// container after the grace period. Returns an event only on failure; the shim reports the exit
/// itself.
pub(crate) async fn stop(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    signal: Option<String>,
    grace: Duration,
) -> Option<InstanceEvent> {
    // Take the task out of service only if it is stopping for good. A task that merely restarts
    // keeps its clients.
    let task = lifecycle.node.task(id).ok();
    if task.as_ref().is_some_and(|task| task.desired == DesiredState::Stop) {
        let workload = lifecycle.node.assignment().workloads.get(&id.task.workload).cloned();
        let has_routes = workload
            .is_some_and(|workload| !workload.deleting && !workload.spec.ingress.is_empty());
        // Wait until the nodes, and the ingress if it has routes to the workload, have stopped
        // sending new clients to the task.
        lifecycle.policy.deregistration.wait(&id.task, has_routes).await;
    }

    // The hooks use up part of the grace period.
    let signal_grace = match task {
        Some(task) => run_pre_stop_hooks(lifecycle, id, &task, grace).await,
        None => grace,
    };
    let started = Instant::now();

    loop {
        let grace_left = signal_grace.saturating_sub(started.elapsed());
        let error = match try_stop(lifecycle, id, signal.clone(), grace_left).await {
            Ok(()) => return None,
            Err(error) => error,
        };

        tracing::warn!("failed to stop container: {error:#}");
        if started.elapsed() >= signal_grace {
            return Some(InstanceEvent::StopFailed { message: format!("{error:#}") });
        }

        tokio::time::sleep(STOP_RETRY_DELAY).await;
    }
}

/// Runs the `preStop` hooks of all of a task's containers, and returns what is left of the grace
/// period.
async fn run_pre_stop_hooks(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
    grace: Duration,
) -> Duration {
    let Lifecycle { machine, node, .. } = lifecycle;
    let started = Instant::now();

    let has_hooks =
        task.template.containers.iter().any(|container| container.lifecycle.pre_stop.is_some());
    if !has_hooks {
        return grace;
    }

    // A paused container can't run its hook. If it can't be unpaused, `try_stop` tries that again
    // and reports the failure.
    let unpaused = machine.blocking_for(id, ensure_unpaused).await;
    if unpaused.is_err() {
        return grace;
    }

    let hooks = InstanceContainer::all_of(id, task)
        .into_iter()
        .map(|(member, container_task)| run_pre_stop(machine, node, member, container_task));
    join_all(hooks).await;

    // Even after a slow hook, the stop signal gets a little time to work.
    let grace_min = grace.min(GRACE_AFTER_HOOK_MIN);
    grace.saturating_sub(started.elapsed()).max(grace_min)
}

/// Makes one attempt to send the main container its stop signal, and kills it if it still runs
/// after `grace`. If the template names no `signal`, the image's stop signal is sent, or else
/// SIGTERM. Succeeds if the container is already gone.
async fn try_stop(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    signal: Option<String>,
    grace: Duration,
) -> Result<()> {
    let found = timeout(grace.max(SHIM_WAIT_MIN), reconnect_to_shim(&lifecycle.machine, id))
        .await
        .context("timed out waiting for the container's shim")?;
    let Adopted::Live(container, _) = found? else { return Ok(()) };

    // Unpause first: a frozen process couldn't use its grace period.
    lifecycle.machine.blocking_for(id, ensure_unpaused).await?;
    let image = lifecycle.node.assignment().tasks.get(&id.task).and_then(|task| task.image.clone());
    let work = move |machine: &Machine| {
        let signal = choose_signal(machine, signal, image.as_ref());
        signal_then_kill(&container, signal, grace)
    };

    lifecycle.machine.blocking(work).await
}

fn signal_then_kill(container: &Container, signal: i32, grace: Duration) -> Result<()> {
    let Some(init) = container.init()? else { return Ok(()) };
    container.signal(signal)?;

    let has_exited = init.wait(grace)?;
    if !has_exited {
        container.kill_all()?;
    }
    Ok(())
}

/// Chooses a container's stop signal: the template's, else the image's, else SIGTERM.
pub(super) fn choose_signal(
    machine: &Machine,
    chosen: Option<String>,
    image: Option<&ImageAssignment>,
) -> i32 {
    let Some(name) = chosen.or_else(|| stop_signal(machine, image)) else { return libc::SIGTERM };
    signal_number(&name).unwrap_or_else(|_| {
        tracing::warn!("the image's StopSignal {name:?} is not a valid signal; sending SIGTERM");
        libc::SIGTERM
    })
}
