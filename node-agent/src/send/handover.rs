//! The source's part in handing a task's mounts over to a node on the same kernel ([`Handover`]).

use anyhow::{Context as _, Result};
use dray_agent_core::identity::SourceMounts;
use dray_migration::locks::{HeldLock, LockKind, held_locks};
use dray_model::assignment::{Assignment, TaskAssignment};
use dray_model::ids::InstanceId;
use dray_runtime::Handover;

use crate::instance::{active_containers, volumes, writable_dir};
use crate::machine::Machine;

/// Describes a task's mounts, so that a target on the same kernel can take them over instead of
/// receiving copies of the files. Returns `None` if the files must be copied.
pub(super) fn offer(
    machine: &Machine,
    id: &InstanceId,
    task: &TaskAssignment,
    assignment: &Assignment,
) -> Result<Option<SourceMounts>> {
    if !machine.config.hand_over_mounts {
        return Ok(None);
    }

    // A handover leaves only one disk image of each volume. With replication, this node's image may
    // become the replica after the migration, so the target needs an image of its own.
    let has_replica =
        task.volumes.iter().any(|volume| assignment.volumes.contains_key(&volume.dir));
    if has_replica || task.template.replication().is_some() {
        return Ok(None);
    }

    // The restore would break a file lease (`F_SETLEASE`) by opening its file.
    if locks(machine, id)?.iter().any(|held| held.lock.kind == LockKind::Lease) {
        return Ok(None);
    }

    let members = active_containers(machine, id)?;
    Ok(Some(SourceMounts {
        owner: std::process::id(),
        containers: members
            .iter()
            .map(|member| (member.number, writable_dir(machine, member)))
            .collect(),
        volumes: volumes(machine, id)?
            .into_iter()
            .map(|(name, local)| (name, local.image()))
            .collect(),
    }))
}

/// Allows the target to restore a dumped task on its mounts.
pub(super) fn begin(machine: &Machine, id: &InstanceId) -> Result<()> {
    for member in active_containers(machine, id)? {
        let init = machine
            .last_state(&member)?
            .and_then(|state| state.init)
            .context("the container has exited")?;
        Handover::begin(machine.bundle(&member)?, init.pid)
            .context("failed to hand the container's mounts over")?;
    }
    Ok(())
}

/// Takes a frozen task's files back, if they have been handed over.
pub(super) fn roll_back(machine: &Machine, id: &InstanceId) -> Result<()> {
    for handover in begun(machine, id)? {
        handover
            .roll_back()
            .context("failed to take the container's files back from the target")?;
    }
    Ok(())
}

/// Cleans up after a task that will never run here again. Returns whether its mounts were handed
/// over.
pub(super) fn abandon(machine: &Machine, id: &InstanceId) -> Result<bool> {
    let handovers = begun(machine, id)?;
    for handover in &handovers {
        handover.remove_parked_sockets()?;
    }
    Ok(!handovers.is_empty())
}

/// Whether the task's copy is waiting for a lock that the task holds.
pub(super) fn holds_locks(machine: &Machine, id: &InstanceId) -> Result<bool> {
    Ok(!locks(machine, id)?.is_empty())
}

/// Kills the task, which releases its locks, and tells the target.
pub(super) fn release_locks(machine: &Machine, id: &InstanceId) -> Result<()> {
    for handover in begun(machine, id)? {
        handover.release_locks()?;
    }
    Ok(())
}

fn begun(machine: &Machine, id: &InstanceId) -> Result<Vec<Handover>> {
    let mut handovers = Vec::new();
    for member in active_containers(machine, id)? {
        handovers.extend(Handover::of(&Handover::permit(&writable_dir(machine, &member)))?);
    }
    Ok(handovers)
}

fn locks(machine: &Machine, id: &InstanceId) -> Result<Vec<HeldLock>> {
    let mut all = Vec::new();
    for member in active_containers(machine, id)? {
        all.extend(held_locks(&machine.freezer(&member)?)?);
    }
    Ok(all)
}
