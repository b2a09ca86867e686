//! Stops containers.

use super::Life;
use super::bundle::stop_signal;
use super::pause::ensure_unpaused;
use crate::instance::find;
use crate::machine::Machine;
use agent_core::Event;
use anyhow::{Context as _, Result};
use container_runtime::Adopted;
use dray_model::Desired;
use dray_model::assignment::ImageAssignment;
use dray_model::ids::InstanceId;
use dray_model::signal::signal_number;
use std::time::{Duration, Instant};
use tokio::time::timeout;

/// Delay before retrying a failed container stop.
const STOP_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Sends a container its stop signal and kills it after the grace period. Returns an event only on failure;
/// the shim reports the exit itself.
pub(crate) async fn stop(
    life: &Life,
    id: &InstanceId,
    signal: Option<String>,
    grace: Duration,
) -> Option<Event> {
    // Take the task out of service only if it is stopping for good. A task that merely restarts keeps its
    // clients.
    if life.node.assignment().tasks.get(&id.task).is_some_and(|task| task.desired == Desired::Stop) {
        life.reach.retired(&id.task).await;
    }
    let began = Instant::now();
    loop {
        let Err(error) = try_stop(life, id, signal.clone(), grace.saturating_sub(began.elapsed())).await
        else {
            return None;
        };
        tracing::warn!(instance = %id, "failed to stop container: {error:#}");
        if began.elapsed() >= grace {
            return Some(Event::StopFailed { message: format!("{error:#}") });
        }
        tokio::time::sleep(STOP_RETRY_PAUSE).await;
    }
}

async fn try_stop(life: &Life, id: &InstanceId, signal: Option<String>, grace: Duration) -> Result<()> {
    let found = timeout(grace.max(STOP_RETRY_PAUSE), find(&life.machine, id))
        .await
        .context("timed out waiting for the container's shim")?;
    let Adopted::Live(container, _) = found? else { return Ok(()) };
    // Unpause first: a frozen process couldn't use its grace period.
    let own = id.clone();
    life.machine.blocking(move |machine| ensure_unpaused(machine, &own)).await?;
    let image = life.node.assignment().tasks.get(&id.task).and_then(|task| task.image.clone());
    life.machine
        .blocking(move |machine| {
            let signal = choose_signal(machine, signal, image.as_ref());
            let Some(init) = container.init()? else { return Ok(()) };
            container.signal(signal)?;
            if !init.wait(grace)? {
                container.kill_all()?;
            }
            Ok(())
        })
        .await
}

/// Chooses a container's stop signal: the template's, else the image's, else SIGTERM.
pub(super) fn choose_signal(
    machine: &Machine,
    chosen: Option<String>,
    image: Option<&ImageAssignment>,
) -> i32 {
    let Some(name) = chosen.or_else(|| stop_signal(machine, image)) else { return libc::SIGTERM };
    signal_number(&name).unwrap_or_else(|| {
        tracing::warn!("the image's StopSignal {name:?} is not a valid signal; sending SIGTERM");
        libc::SIGTERM
    })
}
