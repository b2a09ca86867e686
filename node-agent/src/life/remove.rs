//! Removes instances: their processes, mounts, cgroups, network and directories.

use super::Life;
use super::companions::stop_survivors;
use super::network::give_back;
use crate::failpoint;
use crate::instance::{
    Member, close_volumes, dump_dir, forget_members, log_dir, members, previous_log_dir, runtime_id,
};
use crate::machine::Machine;
use crate::send;
use agent_core::Event;
use anyhow::{Context as _, Result};
use container_runtime::remove_tree;
use dray_model::ids::InstanceId;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use std::path::Path;
use std::time::Duration;

/// Whether to keep an instance's logs and volumes when its containers are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rest {
    /// Keep the current log as the previous run's log, and leave the volumes mounted.
    Keep,
    /// Delete the logs and release the volumes.
    Discard,
}

/// Delay before retrying a failed removal.
const REMOVE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Removes an instance completely and returns the outcome as an event.
pub(crate) async fn remove(life: &Life, id: &InstanceId) -> Event {
    let cleared = async {
        failpoint::reach(&life.machine.config.name, "removing").await?;
        stop_survivors(life, id).await?;
        clear(life, id, Rest::Discard).await
    };
    match cleared.await {
        Ok(()) => Event::Removed,
        Err(error) => {
            tracing::error!(instance = %id, "failed to remove instance: {error:#}");
            tokio::time::sleep(REMOVE_RETRY_PAUSE).await;
            Event::RemoveFailed { message: format!("{error:#}") }
        }
    }
}

/// Removes an instance's containers and network, if they exist. `rest` selects whether logs and volumes are
/// kept.
pub(crate) async fn clear(life: &Life, id: &InstanceId, rest: Rest) -> Result<()> {
    // If CRIU has seized the container's processes for a migration, it must release them first.
    send::kill(&life.source, id).await?;
    life.making.ended(id).await;
    life.survivors.take(id);
    let (name, secrets) = (id.clone(), life.secrets.clone());
    life.machine
        .blocking(move |machine| {
            // Delete the main container last: a restarted agent finds the others through it.
            members(machine, &name)?.iter().rev().try_for_each(|member| delete(machine, member, rest))?;
            if rest == Rest::Discard {
                secrets.forget(&name)?;
                close_volumes(machine, &name)?;
                forget_members(machine, &name)?;
            }
            Ok(())
        })
        .await
        .context("failed to delete the container")?;
    if let Ok(network) = life.machine.network() {
        network.delete_veth(&id.to_string()).await.context("failed to delete the container's veth pair")?;
        if let Some(packets) = life.packets.take(id) {
            give_back(&life.machine, packets.incoming)
                .await
                .context("failed to forward the container's buffered packets")?;
        }
    }
    Ok(())
}

/// Removes one container.
pub(super) fn delete(machine: &Machine, member: &Member, rest: Rest) -> Result<()> {
    let previous = previous_log_dir(machine, member);
    let current = log_dir(machine, member);
    match rest {
        Rest::Discard => remove_tree(&previous)?,
        Rest::Keep if current.is_dir() => keep_log(&current, &previous)?,
        Rest::Keep => {}
    }
    machine.runtime.delete(&runtime_id(member))?;
    Ok(remove_tree(&dump_dir(machine, member))?)
}

/// Makes the current log the previous log. The two directories are swapped atomically, so a previous log
/// always exists. The older log is then removed with the container.
fn keep_log(current: &Path, previous: &Path) -> Result<()> {
    if !previous.exists() {
        return Ok(std::fs::rename(current, previous)?);
    }
    // Rename first, so that a client following the log doesn't find the older log at the current path.
    let aside = current.with_extension("ended");
    std::fs::rename(current, &aside)?;
    Ok(renameat_with(CWD, &aside, CWD, previous, RenameFlags::EXCHANGE)?)
}
