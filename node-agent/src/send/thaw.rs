//! Resumes a frozen container on the source node.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::Result;
use dray_agent_core::InstanceEvent;
use dray_migration::traced::wait_untraced;
use dray_migration::{PostDumpAction, chroot, sockets};
use dray_model::ids::InstanceId;
use dray_network::IncomingBuffer;
use dray_runtime::Adopted;

use super::frozen::{self, FrozenContainer};
use super::{MigrationSource, lift_throttle};
use crate::instance::{InstanceContainer, active_containers, live_container, remove_dump};
use crate::machine::Machine;

/// Timeout for a CRIU process started by a previous agent to detach from a container. Generous,
/// because CRIU may still be dumping, and the container can't be thawed safely before.
const CRIU_DETACH_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the kernel to freeze all processes of a container. Generous: it normally takes a
/// millisecond, unless a process waits for a slow disk.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before retrying after a frozen container fails to thaw. The task is down meanwhile, but a
/// lasting failure must not make the agent spin.
const THAW_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Thaws a frozen container and returns the outcome as an event.
pub(crate) async fn thaw(source: &MigrationSource, id: &InstanceId) -> InstanceEvent {
    match try_thaw(source, id).await {
        Ok(()) => InstanceEvent::Thawed,
        // Nothing is lost: the container stays frozen.
        Err(error) => {
            tracing::error!("failed to thaw container: {error:#}");
            tokio::time::sleep(THAW_RETRY_DELAY).await;
            InstanceEvent::ThawFailed { message: format!("{error:#}") }
        }
    }
}

/// Thaws a container after an aborted migration or a completed checkpoint. On failure, the
/// container stays frozen.
pub(crate) async fn try_thaw(source: &MigrationSource, id: &InstanceId) -> Result<()> {
    let task = source.node.task(id)?;
    let FrozenContainer { packets, dump, volumes, .. } = source.frozen.take(id).unwrap_or_default();
    frozen::thaw_volumes(volumes).await;

    if let Some(dump) = dump {
        if dump.processes.criu.is_none() {
            source.aborted_pre_restores.put(id, ());
        }
        dump.finish(PostDumpAction::Keep).await?;
    }

    thaw_detached(source, id, task.ip, packets).await
}

/// Thaws a container that CRIU no longer holds and delivers its buffered packets. Only the node
/// that owns the task may call this. On failure, the container stays frozen.
pub(crate) async fn thaw_detached(
    source: &MigrationSource,
    id: &InstanceId,
    ip: Ipv4Addr,
    packets: Option<IncomingBuffer>,
) -> Result<()> {
    let name = id.to_string();
    let network = source.machine.network()?;
    source.machine.failpoint("source-thawing").await?;
    source.machine.blocking_for(id, undo_dump_effects).await?;
    network.unblock_ingress(&name, ip).await?;
    source.machine.blocking_for(id, resume).await?;

    // The container is running now, so later failures are only logged.
    if let Some(packets) = packets
        && let Err(error) = network.release_to_instance(packets, &name).await
    {
        tracing::warn!("failed to deliver buffered packets: {error}");
    }

    remove_dump(&source.machine, id).await;
    Ok(())
}

/// Thaws all of a task's containers on this node. The main container goes last, so that if the
/// agent crashes partway, the restarted agent finds it frozen and thaws all of them.
pub(crate) fn resume(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in active_containers(machine, id)?.iter().skip(1) {
        if let Adopted::Live(container, _) = machine.adopt(member)? {
            container.resume()?;
        }
    }
    live_container(machine, id)?.0.resume()?;
    Ok(())
}

/// Prepares a frozen container to resume: waits for CRIU's ptrace to detach, takes the container's
/// sockets out of `TCP_REPAIR` mode and restores its CPU quota.
fn undo_dump_effects(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in active_containers(machine, id)?.iter() {
        repair_container(machine, member)?;
    }
    super::handover::roll_back(machine, id)?;
    lift_throttle(machine, id)
}

fn repair_container(machine: &Machine, id: &InstanceContainer) -> Result<()> {
    let freezer = machine.freezer(id)?;
    wait_untraced(&freezer, CRIU_DETACH_TIMEOUT)?;
    // When CRIU detaches, it may leave the container running for a moment.
    freezer.freeze(FREEZE_TIMEOUT)?;
    // A killed CRIU leaves the sockets in repair mode.
    sockets::leave_repair(&freezer)?;

    if let Err(error) = remove_proc_stub(machine, id) {
        tracing::warn!(instance = %id, "failed to remove the stub of /proc: {error:#}");
    }
    Ok(())
}

fn remove_proc_stub(machine: &Machine, id: &InstanceContainer) -> Result<()> {
    if let Adopted::Live(_, state) = machine.adopt(id)?
        && let Some(init) = state.init
    {
        chroot::remove_proc_stub(init.pid)?;
    }
    Ok(())
}
