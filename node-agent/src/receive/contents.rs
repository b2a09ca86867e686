//! `verify: contents` on the target, for files and volumes. The shim compares the memory when the processes are restored.

use super::unpack::Files;
use crate::instance::volumes;
use crate::machine::Machine;
use crate::transfer::{Archive, TreeChecksums};
use anyhow::{Context as _, Result};
use container_checkpoint::Checksums;
use dray_model::ids::InstanceId;
use std::collections::BTreeMap;

/// Reads everything that has arrived, and compares it with the source's checksums. The volumes must not be mounted yet.
pub(super) fn verify(
    machine: &Machine,
    id: &InstanceId,
    files: &BTreeMap<Archive, Files>,
    expected: &TreeChecksums,
) -> Result<()> {
    let homes = volumes(machine, id)?;
    for (name, source) in expected {
        let archive: Archive = name.parse()?;
        let target = match (files.get(&archive), &archive) {
            (Some(Files::Tree(tree)), _) => tree.checksums(&archive.label()),
            (Some(Files::Blocks(_)), Archive::Blocks(volume)) if homes.contains_key(volume) => {
                Checksums::of_image(&archive.label(), &homes[volume].arriving())
            }
            // Everything is then reported as missing.
            (Some(Files::Blocks(_)) | None, _) => Ok(Checksums::default()),
        };
        source.compare(&target.with_context(|| format!("compute the checksums of the {archive}"))?)?;
    }
    Ok(())
}
