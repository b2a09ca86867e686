//! Checks whether this node meets the requirements of an incoming task.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Context as _, Result, ensure};
use dray_migration::preflight::{Blocker, TargetCapacity, TargetResource};
use dray_model::VolumeDir;
use dray_model::assignment::VolumeAction;
use dray_model::node::is_older;

use crate::instance::{TaskDemand, dump_free_bytes, local_volume};
use crate::machine::Machine;

/// Why this node can't accept a task.
pub(crate) enum UnmetRequirement {
    /// The node lacks a feature or resource.
    Blocker(Blocker),
    /// A container has written more than this node's limit.
    WritableLayerTooLarge { written_bytes: u64, allowed_bytes: u64 },
}

impl fmt::Display for UnmetRequirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blocker(
                need @ Blocker::InsufficientCapacity { of: TargetResource::Disk, .. },
            ) => {
                write!(f, "{need} (excluding the space reserved by `limits.disk_reserve`)")
            }
            Self::Blocker(need) => write!(f, "{need}"),
            Self::WritableLayerTooLarge { written_bytes, allowed_bytes } => write!(
                f,
                "the task has written {} MiB outside its volumes, but the target allows {} MiB \
                 (`limits.container_files`): choose another target, or raise that limit",
                written_bytes.div_ceil(1 << 20),
                allowed_bytes >> 20
            ),
        }
    }
}

/// Parses a task's requirements as serialized by the migration's source node. Returns them along
/// with those that this node doesn't meet. `copies` lists this node's copies of volumes.
pub(crate) fn check_requirements(
    machine: &Machine,
    copies: &BTreeMap<VolumeDir, VolumeAction>,
    demand_json: &[u8],
) -> Result<(TaskDemand, Vec<UnmetRequirement>)> {
    let demand: TaskDemand =
        serde_json::from_slice(demand_json).context("failed to parse the task's requirements")?;
    let TaskDemand { ref needs, written_bytes, .. } = demand;

    let mut offer =
        TargetCapacity::measure(needs, &machine.config.data_dir, dump_free_bytes(machine)?)?;
    // The task may not use the node's disk reserve. On the other hand, the volume blocks that this
    // node already has in replicas and bases need no new space, so they count as offered.
    let reserve = &machine.limits.reserve;
    offer.disk_bytes = offer.disk_bytes.saturating_sub(reserve.bytes + reserve.promised_bytes())
        + stored_volume_bytes(machine, copies, &demand);
    offer.memory_bytes = offer.memory_bytes.min(free_task_memory(machine)?);

    let mut blockers = needs.unmet(&offer);
    blockers.extend(older_criu_blocker(&machine.about.capabilities.criu, needs.criu.clone()));
    let mut unmet: Vec<_> = blockers.into_iter().map(UnmetRequirement::Blocker).collect();

    // Each container's writable layer must fit this node's limit. ext4 lets the metadata of a full
    // layer exceed the limit slightly, so an excess of 1/32 is tolerated.
    let allowed_bytes = machine.limits.container_files_bytes;
    if written_bytes - written_bytes / 32 > allowed_bytes {
        unmet.push(UnmetRequirement::WritableLayerTooLarge { written_bytes, allowed_bytes });
    }
    Ok((demand, unmet))
}

/// Returns how much of a task's volumes this node has in replicas and bases.
pub(crate) fn stored_volume_bytes(
    machine: &Machine,
    copies: &BTreeMap<VolumeDir, VolumeAction>,
    demand: &TaskDemand,
) -> u64 {
    copies
        .iter()
        .filter(|(_, action)| action.is_replica() || **action == VolumeAction::Base)
        .filter_map(|(dir, _)| Some((dir, *demand.volume_bytes.get(dir.lineage())?)))
        .map(|(dir, bytes)| local_volume(machine, dir).stored_bytes().min(bytes))
        .sum()
}

/// Fails if an incoming task has grown, for example by forking, and no longer fits on this node.
pub(super) fn check_grown_memory(machine: &Machine, needed: u64) -> Result<()> {
    let available = free_task_memory(machine)?;
    ensure!(
        needed <= available,
        Blocker::InsufficientCapacity { of: TargetResource::Memory, needed, available }
    );
    Ok(())
}

/// Returns how much is left of the combined memory limit of this node's tasks.
pub(super) fn free_task_memory(machine: &Machine) -> Result<u64> {
    let limit_bytes = machine.about.capacity.memory_bytes.min(machine.limits.memory_bytes);
    let usage = machine.cgroups.cgroup().usage()?;

    // The kernel can reclaim cached files and most of its own memory, but not shared memory.
    let file_bytes = usage.memory_bytes - usage.unreclaimable_bytes;
    let shared_bytes = usage.cache_bytes.saturating_sub(file_bytes);

    Ok(limit_bytes.saturating_sub(usage.anonymous_bytes + shared_bytes))
}

/// Returns a migration blocker if this node's CRIU is older than the source node's. The scheduler
/// applies the same rule when it picks a target.
fn older_criu_blocker(here: &str, source: String) -> Option<Blocker> {
    is_older(here, &source).then(|| Blocker::OlderCriu { source, target: here.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_criu_blocks_migration() {
        let message = |here, source: &str| {
            older_criu_blocker(here, source.into()).map(|blocker| blocker.to_string())
        };
        assert_eq!(message("4.2", "4.2.1"), None);
        assert!(
            message("4.1.1", "4.2").is_some_and(
                |message| message.contains("CRIU 4.1.1 is older than the source's 4.2")
            )
        );
    }
}
