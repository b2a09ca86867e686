//! Freezes and thaws a task's containers when a user pauses or unpauses the task.
//!
//! The shim keeps a paused container frozen regardless of its lease or of this agent, as it does
//! during a migration. A marker file in the shim's run directory lets a restarted agent distinguish
//! the two cases. The marker is created before the freeze and removed after the thaw. The main
//! container is frozen first and thawed last.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_linux::error::OsContext as _;
use dray_model::ids::InstanceId;

use crate::instance::{UnlimitedIo, active_containers, live_container};
use crate::machine::Machine;
use crate::probe;
use crate::send::resume;

/// Delay before retrying a failed pause or unpause of a task. Soon enough for a waiting user, but
/// each failed freeze may stop the task for seconds.
const PAUSE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Freezes a task's containers at a user's request and returns the outcome as an event.
pub(crate) async fn pause(machine: &Machine, id: &InstanceId) -> InstanceEvent {
    change(machine, id, ensure_paused).await
}

/// Thaws the containers of a task that a user has paused and returns the outcome as an event.
pub(crate) async fn unpause(machine: &Machine, id: &InstanceId) -> InstanceEvent {
    change(machine, id, ensure_unpaused).await
}

/// Recovers a task's pause state after an agent restart, and returns whether a user has paused it.
/// `is_held` is whether the container's shim (parent process) keeps it frozen.
pub(crate) fn recover_pause(machine: &Machine, id: &InstanceId, is_held: bool) -> bool {
    if !is_held {
        // A stale marker exists only if the previous agent exited between updating the marker and
        // the freezer.
        let _ = std::fs::remove_file(marker_path(machine, id));
    }

    // The previous agent may have frozen only some of the task's containers.
    if marker_path(machine, id).exists()
        && let Err(error) = freeze_all(machine, id)
    {
        tracing::warn!(
            instance = %id,
            "failed to pause the task's remaining containers: {error:#}"
        );
    }

    marker_path(machine, id).exists()
}

async fn change(
    machine: &Machine,
    id: &InstanceId,
    ensure: fn(&Machine, &InstanceId) -> Result<()>,
) -> InstanceEvent {
    let failure = machine.blocking_for(id, ensure).await.err().map(|error| format!("{error:#}"));
    if let Some(failure) = &failure {
        tracing::warn!(instance = %id, "{failure}");
        tokio::time::sleep(PAUSE_RETRY_INTERVAL).await;
    }
    InstanceEvent::PauseChanged { paused: marker_path(machine, id).exists(), failure }
}

fn ensure_paused(machine: &Machine, id: &InstanceId) -> Result<()> {
    let mark = marker_path(machine, id);
    std::fs::write(&mark, "").path_context("mark the task as paused in", &mark)?;
    let frozen = freeze_all(machine, id);
    if frozen.is_err() {
        // Some of the processes may be frozen.
        ensure_unpaused(machine, id)?;
    }
    frozen.context("failed to pause the container")
}

fn freeze_all(machine: &Machine, id: &InstanceId) -> Result<()> {
    let _unlimited = UnlimitedIo::new(machine, id);
    for member in active_containers(machine, id)? {
        live_container(machine, &member)?.0.pause()?;
    }
    Ok(())
}

/// Thaws a container if a user has paused it.
pub(super) fn ensure_unpaused(machine: &Machine, id: &InstanceId) -> Result<()> {
    let mark = marker_path(machine, id);
    let Ok(since) = mark.metadata().and_then(|mark| mark.modified()) else { return Ok(()) };
    resume(machine, id).context("failed to unpause the container")?;
    for member in active_containers(machine, id)? {
        probe::extend_start_period(machine, &member, since.elapsed().unwrap_or_default());
    }
    Ok(std::fs::remove_file(&mark).path_context("remove", &mark)?)
}

fn marker_path(machine: &Machine, id: &InstanceId) -> PathBuf {
    machine.instance_run_dir(id).join("paused")
}
