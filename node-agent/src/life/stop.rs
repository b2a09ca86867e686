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

/// The pause before a container that couldn't be stopped is asked again.
const STOP_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Asks a container to end, and kills it after the grace period. The container's end is told by its shim; only a
/// failure is returned.
pub(crate) async fn stop(
    life: &Life,
    id: &InstanceId,
    signal: Option<String>,
    grace: Duration,
) -> Option<Event> {
    // One that is only to be started anew keeps its clients.
    if life.node.assignment().tasks.get(&id.task).is_some_and(|task| task.desired == Desired::Stop) {
        life.reach.retired(&id.task).await;
    }
    let began = Instant::now();
    loop {
        let Err(error) = try_stop(life, id, signal.clone(), grace.saturating_sub(began.elapsed())).await
        else {
            return None;
        };
        tracing::warn!(instance = %id, "stop the container: {error:#}");
        if began.elapsed() >= grace {
            return Some(Event::StopFailed { message: format!("{error:#}") });
        }
        tokio::time::sleep(STOP_RETRY_PAUSE).await;
    }
}

async fn try_stop(life: &Life, id: &InstanceId, signal: Option<String>, grace: Duration) -> Result<()> {
    let found = timeout(grace.max(STOP_RETRY_PAUSE), find(&life.machine, id))
        .await
        .context("its shim doesn't answer")?;
    let Adopted::Live(container, _) = found? else { return Ok(()) };
    // A frozen program couldn't use its grace period.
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

/// The signal that asks a container to end: the template's, else the image's, else SIGTERM.
pub(super) fn choose_signal(
    machine: &Machine,
    chosen: Option<String>,
    image: Option<&ImageAssignment>,
) -> i32 {
    let Some(name) = chosen.or_else(|| stop_signal(machine, image)) else { return libc::SIGTERM };
    signal_number(&name).unwrap_or_else(|| {
        tracing::warn!("the image's StopSignal {name:?} is not a signal; sending SIGTERM");
        libc::SIGTERM
    })
}
