//! Resumes a restored container once this node owns the task. Until then, its shim keeps it frozen
//! in the restore's last hook. The node's event loop calls this step the *release*.

use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use dray_agent_core::InstanceEvent;
use dray_host::clock::unix_us;
use dray_migration::files::sync;
use dray_migration::loopback;
use dray_model::assignment::TaskAssignment;
use dray_model::ids::InstanceId;
use dray_model::migration::Side;
use dray_model::task::Exit;
use dray_runtime::{
    Adopted, Container, ContainerPhase, Handover, ProcessHandle, RestoreHook, ShimEvent,
};
use tokio::time::timeout;

use super::MigrationTarget;
use crate::instance::{
    InstanceContainer, active_containers, live_container, reconnect_to_shim, remove_dump,
    restore_cpu_and_memory_limits, restore_cpu_limits, restore_io_limits, trees,
};
use crate::lifecycle::{self, PacketBuffers};
use crate::machine::Machine;
use crate::transfer::clock::step;

/// Timeout for a restored container to reach the running state after it is told to resume.
/// Generous: it normally takes milliseconds, and the task has no other copy by now.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// How long to wait for a source on this kernel to say that it has released its file locks. If its
/// agent is down or cut off, this node then kills the original. Far longer than a working source
/// needs, but the task is frozen meanwhile.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Short, because the task is frozen meanwhile.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Delay between attempts to connect a container to the network. The cause is unlikely to pass much
/// sooner, but the task is frozen meanwhile.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay before retrying to resume a restored container. Short, because its clients are waiting.
pub(crate) const RESUME_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Number of attempts to connect a restored container to the network before the whole resume fails
/// and is retried. With [`CONNECT_RETRY_DELAY`], that rides out a fault of a few seconds.
const CONNECT_ATTEMPTS: u32 = 5;

/// Resumes a restored container and returns the outcome as an event.
pub(crate) async fn release(target: &MigrationTarget, id: &InstanceId) -> InstanceEvent {
    let started_us = unix_us();
    let started = Instant::now();
    let resumed = async {
        target.machine.failpoint("target-committed").await?;
        try_resume(target, id, &target.node.task(id)?).await
    };

    match resumed.await {
        Ok(frozen_at_us) => {
            let step = step(Side::Target, "resume", started_us, started.elapsed());
            let resumed_at_us = started_us + step.took_us;
            let freeze_us = match frozen_at_us {
                Some(frozen_at_us) => resumed_at_us.saturating_sub(frozen_at_us),
                // The start of the freeze is unknown, as in a retry.
                None => 0,
            };

            tokio::join!(sync_files(&target.machine, id), remove_dump(&target.machine, id));
            InstanceEvent::Released { steps: vec![step], freeze_us }
        }
        Err(error) => {
            tracing::warn!("failed to resume container: {error:#}");
            // The event loop may retry as soon as it gets the event, so delay the event.
            tokio::time::sleep(RESUME_RETRY_DELAY).await;
            match exit_status(&target.machine, id).await {
                Some((exit, reason)) => InstanceEvent::Exited { exit, stable: false, reason },
                // The container has the task's only state, so keep it. Reporting it as restored
                // makes the event loop release it again.
                None => InstanceEvent::Restored { steps: Vec::new() },
            }
        }
    }
}

/// Returns the exit status and reason of a restored container, or `None` if it hasn't exited or its
/// state is unknown.
pub(super) async fn exit_status(
    machine: &Machine,
    id: &InstanceId,
) -> Option<(Exit, Option<String>)> {
    let state = match timeout(RESUME_TIMEOUT, reconnect_to_shim(machine, id)).await {
        // An unresponsive shim may still be running the container.
        Err(_) => return None,
        Ok(Ok(Adopted::Live(_, state))) if state.phase != ContainerPhase::Exited => return None,
        Ok(Ok(Adopted::Live(_, state) | Adopted::Dead(Some(state)))) => state.exit,
        Ok(Ok(Adopted::Dead(None)) | Err(_)) => None,
    };
    Some(lifecycle::exit_info(state))
}

/// Resumes a restored container, once it has a lease if it needs one. Returns the time at which the
/// migration's source node froze it, in Unix µs. Safe to retry until the container exits.
#[tracing::instrument(name = "resume", level = "debug", skip_all)]
pub(super) async fn try_resume(
    target: &MigrationTarget,
    id: &InstanceId,
    task: &TaskAssignment,
) -> Result<Option<u64>> {
    let lease = lifecycle::wait_for_lease(&target.lifecycle, task).await?;
    // These buffers hold the task's packets from the freeze, and the time at which it began. Only
    // the first attempt gets them, and only if the agent hasn't restarted since the restore.
    let packets = target.lifecycle.packets.take(id);
    let frozen_us = packets.as_ref().map(|packets| packets.frozen_us);

    // Connecting is safe before the container runs: its sockets are restored, so no packet will
    // trigger a TCP reset.
    match packets {
        // Resume and connect concurrently, since both take time. Outgoing packets are buffered
        // until the container is connected.
        Some(packets) => {
            let (resumed, connected) = tokio::join!(
                resume_containers(target, id, lease),
                connect(&target.machine, id, task.ip, Some(packets))
            );
            resumed?;
            connected?;
        }
        // Nothing buffers the outgoing packets, so the container must be connected first.
        None => {
            // An agent that was killed during the restore leaves the loopback interface blocked.
            target.machine.blocking_for(id, unblock_loopback).await?;
            connect(&target.machine, id, task.ip, None).await?;
            resume_containers(target, id, lease).await?;
        }
    }

    // Tests inject faults here, when the task runs but post-copy may still be fetching its memory.
    // The task has resumed, so an injected error must not fail this function.
    if let Err(error) = target.machine.failpoint("target-filling").await {
        tracing::warn!("ignoring error after container resumed: {error:#}");
    }

    Ok(frozen_us)
}

async fn resume_containers(
    target: &MigrationTarget,
    id: &InstanceId,
    lease: Option<u64>,
) -> Result<()> {
    target.machine.failpoint("target-resuming").await?;
    target.machine.blocking_for(id, move |machine, id| thaw_containers(machine, id, lease)).await
}

/// Gives a task's restored containers their lease and their file locks, and lets them run. Also
/// puts back their I/O, CPU and memory limits, which were relaxed for the restore.
fn thaw_containers(machine: &Machine, id: &InstanceId, lease: Option<u64>) -> Result<()> {
    restore_io_limits(machine, id);
    let members = active_containers(machine, id)?;
    restore_cpu_limits(machine, &members);
    // A container that shares its original's mounts was restored without its file locks, which
    // the original still held.
    if machine.config.hand_over_mounts {
        take_over_file_locks(machine, id)?;
    }

    resume_main_last(machine, &members, lease)?;

    // The memory limit goes last, because CRIU's code was charged to the containers until now.
    restore_cpu_and_memory_limits(machine, id);
    Ok(())
}

/// Gives each of `members`, of which the main container is the first, its lease, resumes it, and
/// waits until it runs. The main container is resumed last: as long as it waits in its hook, a
/// restarted agent knows that it has to resume all containers again.
fn resume_main_last(
    machine: &Machine,
    members: &[InstanceContainer],
    lease: Option<u64>,
) -> Result<()> {
    let mut sidecars_then_main = Vec::new();
    for member in members.iter().rev() {
        let (container, _) = live_container(machine, member)?;
        let state = container.lease(lease)?;
        let waits_in_hook = state.held == Some(RestoreHook::PostRestore);
        if waits_in_hook && !member.is_main() {
            leave_last_hook(&container)?;
        }
        sidecars_then_main.push(container);
    }

    // This resumes the main container, and then only waits for the sidecars.
    for container in sidecars_then_main.iter().rev() {
        resume_and_wait(container)?;
    }

    Ok(())
}

/// Makes containers on their originals' mounts acquire their file locks, before any of them runs.
fn take_over_file_locks(machine: &Machine, id: &InstanceId) -> Result<()> {
    let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
    for member in active_containers(machine, id)? {
        let (container, state) = live_container(machine, &member)?;
        let Some(permit) = state.locks_after else { continue };

        while permit.exists() && Instant::now() < deadline {
            std::thread::sleep(LOCK_POLL_INTERVAL);
        }
        if let Some(handover) = Handover::of(&permit)? {
            // Taking the locks shows whether this has worked.
            let _released = handover.remove_parked_sockets().and(handover.release_locks());
        }
        container.take_locks()?;
    }

    Ok(())
}

fn unblock_loopback(machine: &Machine, id: &InstanceId) -> Result<()> {
    let (_, state) = live_container(machine, id)?;
    let init = state.init.context("the container has no init process")?;
    let init = ProcessHandle::open(init)?.context("the container has exited")?;

    loopback::unblock(init.open_netns()?)
        .context("failed to unblock the container's loopback interface")
}

/// Syncs a migrated container's files to disk. Data that the container fsynced on the source node
/// must be durable on the target before the migration completes.
async fn sync_files(machine: &Machine, id: &InstanceId) {
    let synced = machine.blocking_for(id, |machine, id| {
        for (_, dir) in &trees(machine, id)? {
            sync(dir)?;
        }
        Ok(())
    });
    if let Err(error) = synced.await {
        tracing::error!("failed to sync container files: {error:#}");
    }
}

/// Connects a container to the network and delivers its buffered incoming and outgoing packets.
async fn connect(
    machine: &Machine,
    id: &InstanceId,
    ip: Ipv4Addr,
    packets: Option<PacketBuffers>,
) -> Result<()> {
    let network = machine.network()?;
    let name = id.to_string();
    unblock_traffic(machine, &name, ip).await?;

    if let Some(PacketBuffers { incoming, outgoing, .. }) = packets {
        let released = network.release_to_instance(incoming, &name).await.map(drop);
        if let Err(error) = released.and_then(|()| network.release_outgoing(outgoing).map(drop)) {
            // Not fatal: the packets will be retransmitted.
            tracing::warn!("failed to deliver buffered packets: {error}");
        }
    }

    if let Err(error) = network.announce(ip) {
        tracing::warn!("failed to announce task address: {error}");
    }

    Ok(())
}

/// Unblocks traffic to and from a container. Retries on failure, because a running container must
/// be reachable.
async fn unblock_traffic(machine: &Machine, name: &str, ip: Ipv4Addr) -> Result<()> {
    let network = machine.network()?;
    for tried in 1.. {
        match network.unblock_ingress(name, ip).await {
            Err(error) if tried < CONNECT_ATTEMPTS => {
                tracing::warn!(tried, "failed to connect the container to the network: {error}");
                tokio::time::sleep(CONNECT_RETRY_DELAY).await;
            }
            lowered => return Ok(lowered?),
        }
    }

    Ok(())
}

/// Lets CRIU resume the container and waits until it is running. Returns at once if an earlier
/// attempt already resumed it.
fn resume_and_wait(container: &Container) -> Result<()> {
    let mut events = container.events()?;
    let deadline = Instant::now() + RESUME_TIMEOUT;
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        match events.next_within(time_left)?.context("the container's shim exited")? {
            // The shim sends its current state first on every connection.
            ShimEvent::State { state } => match state.phase {
                ContainerPhase::Running => return Ok(()),
                ContainerPhase::Exited => bail!("the container has exited"),
                _ if state.held == Some(RestoreHook::PostRestore) => {
                    leave_last_hook(container)?;
                }
                _ => {}
            },
            ShimEvent::Restored { .. } => return Ok(()),
            ShimEvent::RestoreFailed { message } => bail!(message),
            ShimEvent::Exited { exit } => bail!("the container exited with code {}", exit.code),
            ShimEvent::Fenced
            | ShimEvent::Unfenced
            | ShimEvent::Held { .. }
            | ShimEvent::PagesLoaded { .. } => {}
        }
    }
}

/// Lets a container that waits in the last hook of its restore go on, and so run.
fn leave_last_hook(container: &Container) -> Result<()> {
    let proceed = true;
    container.reply_to_hook(RestoreHook::PostRestore, proceed)?;
    Ok(())
}
