//! Removes task instances from this node: their processes, mounts, cgroups, network and
//! directories.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use dray_agent_core::InstanceEvent;
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_runtime::remove_tree;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::Lifecycle;
use super::multi_container::stop_survivors;
use super::network::return_packets;
use crate::instance::{
    InstanceContainer, close_volumes, dump_dir, list_containers, log_dir, previous_log_dir,
    remove_boot_id, remove_container_list, runtime_id,
};
use crate::machine::Machine;
use crate::send;
use crate::storage::secrets::Secrets;

/// Whether to keep a task instance's logs and volumes when its containers are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// Keep the current log as the previous run's log, and leave the volumes mounted. A complete
    /// sidecar is kept as it is, so that it doesn't run again.
    KeepLogsAndVolumes,
    /// Like `KeepLogsAndVolumes`, and the next container starts with this one's files.
    ReuseFiles,
    /// Delete the logs and release the volumes.
    KeepNothing,
}

impl Retention {
    /// Returns what a task keeps when a container restarts in place.
    pub(crate) fn for_restart(task: &TaskAssignment) -> Retention {
        if task.template.restart.keep_files {
            Retention::ReuseFiles
        } else {
            Retention::KeepLogsAndVolumes
        }
    }
}

/// Delay before retrying the failed removal of a task instance. The cause is usually brief, such as
/// a busy mount, but a lasting one must not make the agent spin.
const REMOVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Removes a task instance from this node completely and returns the outcome as an event.
pub(crate) async fn remove(lifecycle: &Lifecycle, id: &InstanceId) -> InstanceEvent {
    let cleared = async {
        lifecycle.machine.failpoint("removing").await?;
        stop_survivors(lifecycle, id).await?;
        delete_containers(lifecycle, id, Retention::KeepNothing).await
    };

    match cleared.await {
        Ok(()) => InstanceEvent::Removed,
        Err(error) => {
            tracing::error!("failed to remove instance: {error:#}");
            tokio::time::sleep(REMOVE_RETRY_DELAY).await;
            InstanceEvent::RemoveFailed { message: format!("{error:#}") }
        }
    }
}

/// Removes a task instance's containers and network, if they exist. `retention` selects whether
/// logs and volumes are kept.
pub(crate) async fn delete_containers(
    lifecycle: &Lifecycle,
    id: &InstanceId,
    retention: Retention,
) -> Result<()> {
    // If the container is frozen for a migration, CRIU may have seized its processes, and must kill
    // them first.
    send::kill(&lifecycle.source, id).await?;
    // Wait for the threads that create the instance's files. They can't be canceled, and would
    // otherwise leave files behind.
    lifecycle.workers.wait(id).await;
    // The running sidecars are about to be deleted, so clear the mark that they have survived.
    lifecycle.with_surviving_sidecars.take(id);

    let secrets = lifecycle.secrets.clone();
    let assignment = lifecycle.node.assignment();
    let work = move |machine: &Machine, id: &InstanceId| {
        delete_all(machine, id, retention, &secrets, &assignment)
    };
    lifecycle.machine.blocking_for(id, work).await.context("failed to delete the container")?;

    delete_network(lifecycle, id).await
}

/// Deletes an instance's containers and boot ID, and with `KeepNothing` all else that they share.
fn delete_all(
    machine: &Machine,
    id: &InstanceId,
    retention: Retention,
    secrets: &Secrets,
    assignment: &Assignment,
) -> Result<()> {
    // Delete the main container last: a restarted agent finds the others through it.
    for member in list_containers(machine, id)?.iter().rev() {
        // Unless all is discarded, a completed sidecar stays, so that it doesn't run again.
        if retention == Retention::KeepNothing || !member.is_complete(machine) {
            delete(machine, member, retention)?;
        }
    }
    remove_boot_id(machine, id)?;

    if retention == Retention::KeepNothing {
        secrets.remove(id)?;
        // A partially received volume is deleted, unless the assignment still lists it for another
        // attempt.
        close_volumes(machine, id, |dir| assignment.volumes.contains_key(dir))?;
        remove_container_list(machine, id)?;
    }

    Ok(())
}

async fn delete_network(lifecycle: &Lifecycle, id: &InstanceId) -> Result<()> {
    // A node that hasn't joined its cluster has no network to clean up.
    let Ok(network) = lifecycle.machine.network() else { return Ok(()) };
    network
        .delete_veth(&id.to_string())
        .await
        .context("failed to delete the container's veth pair")?;

    // A task that was restored here but never resumed has packets waiting. They belong to the node
    // that still runs it.
    if let Some(packets) = lifecycle.packets.take(id) {
        return_packets(&lifecycle.machine, packets.incoming)
            .await
            .context("failed to forward the container's buffered packets")?;
    }
    Ok(())
}

/// Removes one container.
pub(super) fn delete(
    machine: &Machine,
    member: &InstanceContainer,
    retention: Retention,
) -> Result<()> {
    let previous = previous_log_dir(machine, member);
    let current = log_dir(machine, member);
    if retention == Retention::KeepNothing {
        remove_tree(&previous)?;
    } else if current.is_dir() {
        rotate_log(&current, &previous)?;
    }

    if retention == Retention::ReuseFiles {
        machine.runtime.delete_but_keep_files(&runtime_id(member))?;
    } else {
        machine.runtime.delete(&runtime_id(member))?;
    }
    Ok(remove_tree(&dump_dir(machine, member))?)
}

/// Makes a container's current log directory the log of its previous run. The two directories are
/// swapped atomically, so a previous log always exists. The older log is then removed with the
/// container.
fn rotate_log(current: &Path, previous: &Path) -> Result<()> {
    if !previous.exists() {
        return Ok(std::fs::rename(current, previous)?);
    }

    // Rename first, so that a client following the log doesn't find the older log at the current
    // path.
    let aside = current.with_added_extension("ended");
    std::fs::rename(current, &aside)?;
    Ok(renameat_with(CWD, &aside, CWD, previous, RenameFlags::EXCHANGE)?)
}
