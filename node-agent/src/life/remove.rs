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

/// What becomes of the things that can outlive a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rest {
    /// The log is kept as that of the run before, and the volumes stay mounted.
    Keep,
    /// The logs are removed, too, and the volumes are no longer in use.
    Discard,
}

/// The pause before a removal that has failed is tried again.
const REMOVE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Removes everything that there is of an instance.
pub(crate) async fn remove(life: &Life, id: &InstanceId) -> Event {
    let cleared = async {
        failpoint::reach(&life.machine.config.name, "removing").await?;
        stop_survivors(life, id).await?;
        clear(life, id, Rest::Discard).await
    };
    match cleared.await {
        Ok(()) => Event::Removed,
        Err(error) => {
            tracing::error!(instance = %id, "remove the instance: {error:#}");
            tokio::time::sleep(REMOVE_RETRY_PAUSE).await;
            Event::RemoveFailed { message: format!("{error:#}") }
        }
    }
}

/// Removes what there is of an instance, if there is anything. `rest` says what becomes of its logs and volumes.
pub(crate) async fn clear(life: &Life, id: &InstanceId, rest: Rest) -> Result<()> {
    // If a CRIU holds the container's processes for a move, it must let go first.
    send::kill(&life.source, id).await?;
    life.making.ended(id).await;
    life.survivors.take(id);
    let (name, secrets) = (id.clone(), life.secrets.clone());
    life.machine
        .blocking(move |machine| {
            // The main container goes last: the next agent finds the others by it.
            members(machine, &name)?.iter().rev().try_for_each(|member| delete(machine, member, rest))?;
            if rest == Rest::Discard {
                secrets.forget(&name)?;
                close_volumes(machine, &name)?;
                forget_members(machine, &name)?;
            }
            Ok(())
        })
        .await
        .context("delete the container")?;
    if let Ok(network) = life.machine.network() {
        network.delete_veth(&id.to_string()).await.context("delete its network")?;
        if let Some(packets) = life.packets.take(id) {
            give_back(&life.machine, packets.incoming)
                .await
                .context("send on the packets that were kept for it")?;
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

/// Makes a log the previous one. There is no moment without a previous log: the older one changes places with it, and is removed
/// with the container.
fn keep_log(current: &Path, previous: &Path) -> Result<()> {
    if !previous.exists() {
        return Ok(std::fs::rename(current, previous)?);
    }
    // Whoever follows the log must not find the older one in its place.
    let aside = current.with_extension("ended");
    std::fs::rename(current, &aside)?;
    Ok(renameat_with(CWD, &aside, CWD, previous, RenameFlags::EXCHANGE)?)
}
