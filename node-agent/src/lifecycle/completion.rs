//! Records that a task or a sidecar is complete, once its writes are on disk. Neither then runs
//! again in its task instance.
//!
//! A sidecar is *complete* if it has exited successfully by itself, and its own restart policy asks
//! for no further run.
//!
//! Completion follows from the exit that the container's shim holds, not from the moment at which
//! the agent learns of it. So a watcher, a restarted agent, a start that waits for the sidecar, and
//! the task's next start all come to the same result.

use std::path::{Path, PathBuf};
use std::slice;

use anyhow::{Context as _, Result};
use dray_agent_core::multi_container::{ExitCause, ExitedContainer, completes};
use dray_linux::error::OsContext as _;
use dray_migration::files::sync;
use dray_model::DesiredState;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::spec::Container;
use dray_model::task::Exit;

use super::{Lifecycle, exit_info, model_exit};
use crate::files::{write_json, write_json_durably};
use crate::instance::{InstanceContainer, exit_cause, live_container, record_exit_cause, volumes};
use crate::machine::Machine;
use crate::probe::load_health;

/// File in a sidecar's run directory that exists once the agent has begun to stop the sidecar.
const STOPPED_FILE: &str = "stopped.json";

/// File in the main container's directory that exists once the exited task's writes are on disk.
const SYNCED_FILE: &str = "synced.json";

/// Whether this exit of a task's main container must wait for [`sync_output`] before it is
/// reported. `task` is `None` if the assignment lacks it, as it may after a power loss.
pub(crate) fn needs_output_sync(
    machine: &Machine,
    id: &InstanceId,
    task: Option<&TaskAssignment>,
    exit: &Exit,
) -> bool {
    exit.success()
        && task.is_none_or(completes_with_output)
        && exit_cause(machine, id).is_none()
        && !synced_files(machine, id).iter().any(|file| file.exists())
}

/// Syncs the writes of a task that has exited with code 0. If they may be lost, records a failure
/// as the cause of the task's exit instead. Fails only if neither can be recorded.
pub(crate) async fn sync_output(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    task: Option<&TaskAssignment>,
) -> Result<()> {
    let containers = task.map(|task| task.template.containers.clone()).unwrap_or_default();
    let main_name = task.map_or("main", |task| task.template.container().name.as_str()).to_owned();
    let instance = id.clone();

    let work = move |machine: &Machine| sync_or_fail(machine, &instance, &containers, main_name);
    lifecycle.run_tracked(id, work).await
}

/// Syncs the task's writes. If that fails, records the failure as the cause of the task's exit.
fn sync_or_fail(
    machine: &Machine,
    id: &InstanceId,
    containers: &[Container],
    main_name: String,
) -> Result<()> {
    let Err(error) = sync_and_record(machine, id, containers) else { return Ok(()) };

    let (exit, _) = exit_info(None);
    let reason = format!("exited with code 0, but its writes may be lost: {error:#}");
    let cause = ExitCause { container: main_name, exit, reason: Some(reason) };
    record_exit_cause(machine, id, &cause)
}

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

/// Whether an exit with code 0 completes the task, and the task may have written files that outlive
/// it. The volumes of a task that is told to stop are synced when they are unmounted.
fn completes_with_output(task: &TaskAssignment) -> bool {
    let template = &task.template;
    let has_output = !task.volumes.is_empty() || template.writable_host_paths().next().is_some();
    let is_wanted = task.desired == DesiredState::Run && !task.finished;

    has_output && is_wanted && !template.restart.mode.restarts(false)
}

fn sync_and_record(machine: &Machine, id: &InstanceId, containers: &[Container]) -> Result<()> {
    // The shim's record of the exit can survive a power loss that the task's writes haven't.
    live_container(machine, id).context("the node may have rebooted")?;
    sync_writes(machine, id, containers)?;

    let [durable, spare] = synced_files(machine, id);
    write_json_durably(&durable, &true).or_else(|_| write_json(&spare, &true))
}

/// Records the exit of the sidecar `member` if that exit completes it. Returns whether the task
/// continues without the sidecar. This is the blocking part of [`record_if_complete`].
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
    let Some(exit) = live_container(machine, member).ok().and_then(|(_, state)| state.exit) else {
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

    // The sidecar's writes must reach the disk before the record does, or a crash could lose work
    // that is never repeated. If the sync fails, the exit is recorded as not complete, so the
    // sidecar runs again when the whole task restarts.
    let synced = sync_writes(machine, &member.instance, slice::from_ref(spec));
    if let Err(error) = &synced {
        tracing::warn!(instance = %member, "failed to sync the sidecar's writes: {error:#}");
    }

    let finished = ExitedContainer { exit, restart: None, is_complete: synced.is_ok() };
    member.record_finished_durably(machine, &finished)?;
    Ok(true)
}

/// Syncs the task's volumes and the writable host paths of `containers`. A volume that a snapshot
/// has frozen is clean, and syncfs(2) doesn't wait for its thaw.
fn sync_writes(machine: &Machine, id: &InstanceId, containers: &[Container]) -> Result<()> {
    let volumes = volumes(machine, id)?.into_values().filter(|volume| volume.is_mounted());
    let host_paths =
        containers.iter().flat_map(|one| &one.host_paths).filter(|host| !host.read_only);
    let dirs = volumes
        .map(|volume| volume.mount_point())
        .chain(host_paths.map(|host| PathBuf::from(&host.path)));

    for dir in dirs.filter(|dir| !is_special_file(dir)) {
        sync(&dir).path_context("sync", &dir)?;
    }
    Ok(())
}

/// Whether `path` is a socket, a FIFO or a device. Opening one to sync it could fail or block.
fn is_special_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|found| !found.is_dir() && !found.is_file())
}

/// Paths of [`SYNCED_FILE`]: on disk, and a fallback in the run directory for when the disk is
/// full.
fn synced_files(machine: &Machine, id: &InstanceId) -> [PathBuf; 2] {
    [machine.instance_dir(id), machine.instance_run_dir(id)].map(|dir| dir.join(SYNCED_FILE))
}

fn stopped_file(machine: &Machine, member: &InstanceContainer) -> PathBuf {
    machine.instance_run_dir(member).join(STOPPED_FILE)
}
