//! Records that a sidecar is complete, so that it never runs again in its task instance.
//!
//! Completion follows from the exit that the sidecar's shim holds, not from the moment at which the
//! agent learns of it. So a watcher, a start that waits for the sidecar, and the task's next start
//! all come to the same result.

use std::path::PathBuf;

use anyhow::Result;
use dray_agent_core::multi_container::{ExitedContainer, completes};
use dray_linux::error::OsContext as _;
use dray_migration::files::sync;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Container;

use super::{Lifecycle, model_exit};
use crate::files::write_json;
use crate::instance::{InstanceContainer, live, volumes};
use crate::machine::Machine;
use crate::probe::load_health;

/// File in a sidecar's run directory that exists once the agent has begun to stop the sidecar.
const STOPPED_FILE: &str = "stopped.json";

/// Records the completion of each sidecar of a task whose exit is not recorded yet.
pub(super) async fn record_completions(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<()> {
    for (member, _) in InstanceContainer::containers(id, task) {
        record_if_complete(lifecycle, &member, task).await?;
    }
    Ok(())
}

/// Records a sidecar's exit if it completes the sidecar. Returns whether the task continues without
/// the sidecar, so that the exit needs no other handling.
pub(super) async fn record_if_complete(
    lifecycle: &Lifecycle,
    member: &InstanceContainer,
    task: &TaskAssignment,
) -> Result<bool> {
    let spec = task.template.containers.iter().find(|one| one.name == member.name);
    let Some(spec) = spec.filter(|spec| spec.restart_policy.is_some()).cloned() else {
        return Ok(false);
    };

    let sidecar = member.clone();
    lifecycle
        .run_tracked(&member.instance, move |machine| record_completion(machine, &sidecar, &spec))
        .await
}

/// Notes that the agent is about to stop a sidecar, so that its exit isn't taken for a completion.
/// A sidecar that has already exited isn't affected.
pub(super) fn note_stop(machine: &Machine, member: &InstanceContainer) {
    let has_yet_to_exit =
        matches!(machine.last_state(member), Ok(Some(state)) if state.exit.is_none());
    if member.is_main() || !has_yet_to_exit {
        return;
    }

    if let Err(error) = write_json(&stopped_file(machine, member), &true) {
        tracing::warn!(instance = %member, "failed to record the sidecar's stop: {error:#}");
    }
}

/// Does the blocking part of [`record_if_complete`]. Returns whether the task continues without the
/// sidecar.
fn record_completion(
    machine: &Machine,
    member: &InstanceContainer,
    spec: &Container,
) -> Result<bool> {
    // The exit is recorded already. The task continues without the sidecar unless it is to restart.
    if let Some(finished) = member.finished(machine) {
        return Ok(finished.restart.is_none());
    }

    // Only a live shim counts. An exit from before a reboot may have been caused by the shutdown,
    // and the sidecar's writes may be lost.
    let Some(exit) = live(machine, member).ok().and_then(|(_, state)| state.exit) else {
        return Ok(false);
    };
    let exit = model_exit(&exit);

    // An exit that the agent has caused is no completion. `restarts_alone` marks a sidecar that it
    // stops because its probe has failed.
    let was_stopped = stopped_file(machine, member).exists()
        || load_health(machine, member).is_some_and(|health| health.restarts_alone);
    if !completes(spec, &exit, was_stopped) {
        return Ok(false);
    }

    // The sidecar's writes must reach the disk before the record does. If they can't, the sidecar
    // runs again with the whole task.
    let synced = sync_writes(machine, &member.instance, spec);
    if let Err(error) = &synced {
        tracing::warn!(instance = %member, "failed to sync the sidecar's writes: {error:#}");
    }

    let finished = ExitedContainer { exit, restart: None, is_complete: synced.is_ok() };
    member.record_finished_durably(machine, &finished)?;
    Ok(true)
}

/// Syncs the task's volumes and the sidecar's writable host paths. A volume that a snapshot has
/// frozen is clean, and syncfs(2) doesn't wait for its thaw.
fn sync_writes(machine: &Machine, id: &InstanceId, sidecar: &Container) -> Result<()> {
    let volumes = volumes(machine, id)?.into_values().filter(|volume| volume.is_mounted());
    let host_paths = sidecar.host_paths.iter().filter(|host| !host.read_only);
    let dirs = volumes
        .map(|volume| volume.mount_point())
        .chain(host_paths.map(|host| PathBuf::from(&host.path)));

    for dir in dirs {
        sync(&dir).path_context("sync", &dir)?;
    }
    Ok(())
}

fn stopped_file(machine: &Machine, member: &InstanceContainer) -> PathBuf {
    machine.instance_run_dir(member).join(STOPPED_FILE)
}
