//! The directories that a container writes to on this node's disk.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use dray_migration::files::TreeSender;
use dray_model::ids::InstanceId;
use dray_runtime::Filesystem;
use dray_volume::LayerDisk;

use super::logs::log_trees;
use super::volumes::{LocalVolume, volumes};
use super::{ContainerName, InstanceContainer, active_containers};
use crate::machine::Machine;
use crate::transfer::Archive;

/// The directory with a container's writable layer and its mounts.
pub(crate) fn writable_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.instance_dir(id).join("writable")
}

pub(crate) fn writable_layer(machine: &Machine, id: &impl ContainerName) -> LayerDisk {
    LayerDisk::at(writable_dir(machine, id))
}

/// Returns the archive that transfers one of a container's file systems.
pub(crate) fn archive_of(member: &InstanceContainer, filesystem: &Filesystem) -> Archive {
    let archive = if filesystem.is_root() {
        Archive::Files
    } else {
        Archive::Tmpfs(filesystem.destination.clone())
    };
    archive.for_container(member.secondary_name())
}

/// The overlayfs upper directory, which holds everything a container has written to its root
/// filesystem.
pub(crate) fn upper_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    writable_layer(machine, id).files().join("upper")
}

/// The writable layers of a task's unfinished containers, each with the ID of the archive that
/// transfers it in a migration. Excludes volumes.
pub(crate) fn trees(machine: &Machine, id: &InstanceId) -> Result<Vec<(Archive, PathBuf)>> {
    let files = |member: &InstanceContainer| {
        (Archive::Files.for_container(member.secondary_name()), upper_dir(machine, member))
    };
    let mut trees: Vec<_> = active_containers(machine, id)?.iter().map(files).collect();
    trees.sort();
    Ok(trees)
}

/// Bytes of on-disk data that migrating the task instance would transfer, including volumes and
/// logs.
pub(crate) fn disk_bytes(machine: &Machine, id: &InstanceId) -> Result<u64> {
    let mut bytes: u64 = volumes(machine, id)?.values().map(LocalVolume::stored_bytes).sum();
    for (archive, dir) in trees(machine, id)?.into_iter().chain(log_trees(machine, id)?) {
        let pending = TreeSender::open(&dir).and_then(|mut tree| tree.pending());
        let pending = pending.with_context(|| format!("failed to scan archive `{archive}`"))?;
        bytes = bytes.saturating_add(pending.send_bytes);
    }
    Ok(bytes)
}
