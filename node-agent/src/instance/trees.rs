//! The directories that a container writes to on this node's disk.

use super::logs::log_trees;
use super::volumes::volumes;
use super::{ContainerName, Member, active, runtime_id};
use crate::machine::Machine;
use crate::transfer::Archive;
use anyhow::{Context as _, Result};
use container_checkpoint::files::Source;
use dray_model::ids::InstanceId;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

/// The directory with all files that a container has written to its root file system.
pub(crate) fn upper_dir(machine: &Machine, id: &impl ContainerName) -> PathBuf {
    machine.runtime.instance_dir(&runtime_id(id)).join("writable").join("upper")
}

/// The directories that a container writes to, each with the name of the archive in which it moves. Volumes
/// aren't among them.
pub(crate) fn trees(machine: &Machine, id: &InstanceId) -> Result<Vec<(Archive, PathBuf)>> {
    let files = |member: &Member| (Archive::Files.of(member.companion()), upper_dir(machine, member));
    let mut trees: Vec<_> = active(machine, id)?.iter().map(files).collect();
    trees.sort();
    Ok(trees)
}

/// How many bytes a move would carry of what the container has on the disk, its volumes and logs included.
pub(crate) fn disk_bytes(machine: &Machine, id: &InstanceId) -> Result<u64> {
    let images = volumes(machine, id)?.into_values().filter_map(|home| home.image().metadata().ok());
    let images = images.map(|image| image.blocks() * 512).sum();
    trees(machine, id)?.into_iter().chain(log_trees(machine, id)?).try_fold(
        images,
        |sum: u64, (archive, dir)| {
            let pending = Source::open(&dir).and_then(|mut tree| tree.pending());
            let pending = pending.with_context(|| format!("look at the {archive}"))?;
            Ok(sum.saturating_add(pending.send_bytes))
        },
    )
}
