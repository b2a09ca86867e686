//! Implements `verify: contents` on a migration's target: compares the received files and volumes
//! with the source's checksums. Memory is verified separately, by the container's shim after it has
//! restored the processes.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, bail, ensure};
use dray_migration::Checksums;
use dray_migration::verify::has_content_checksums;
use dray_model::ids::InstanceId;

use super::unpack::ArchiveDestination;
use crate::instance::{dump_dir, list_containers};
use crate::machine::Machine;
use crate::transfer::{Archive, TreeChecksums};

/// Compares all received files and volumes with the source's checksums. The volumes must not be
/// mounted yet.
pub(super) fn verify(
    machine: &Machine,
    id: &InstanceId,
    files: &BTreeMap<Archive, ArchiveDestination>,
    expected: &TreeChecksums,
) -> Result<()> {
    // A missing checksum must not pass as a match.
    ensure_all_have_checksums(machine, id, files, expected)?;

    for (name, source_checksums) in expected {
        let archive: Archive = name.parse()?;
        let own_checksums = match files.get(&archive) {
            Some(ArchiveDestination::Tree(tree)) => tree.checksums(&archive.label()),
            Some(ArchiveDestination::Blocks(replica)) => {
                let zeroed_by_commit = replica.prepare_verification();
                Checksums::of_image(&archive.label(), replica.path(), &zeroed_by_commit)
            }
            // The archive never arrived, so the comparison reports every entry as missing.
            None => Ok(Checksums::default()),
        };
        let own_checksums = own_checksums
            .with_context(|| format!("failed to compute checksums of archive `{archive}`"))?;
        source_checksums.compare(&own_checksums)?;
    }

    Ok(())
}

/// Fails if the source sent no checksums of a container's memory, or of a received archive.
fn ensure_all_have_checksums(
    machine: &Machine,
    id: &InstanceId,
    files: &BTreeMap<Archive, ArchiveDestination>,
    expected: &TreeChecksums,
) -> Result<()> {
    // The checksums of a container's memory are a file in its dump. A container for which no dump
    // (`Archive::Checkpoint`) has arrived needs none.
    for member in list_containers(machine, id)? {
        let is_dumped =
            files.contains_key(&Archive::Checkpoint.for_container(member.secondary_name()));
        let lacks_checksums = is_dumped && !has_content_checksums(&dump_dir(machine, &member));
        ensure!(
            !lacks_checksums,
            "content verification failed: the source sent no checksums of the memory of {member}"
        );
    }

    if let Some(archive) = find_without_checksums(files.keys(), expected) {
        bail!("content verification failed: the source sent no checksums of archive `{archive}`");
    }
    Ok(())
}

/// Finds a received archive (a task's files or a volume) that must be verified, but for which the
/// migration's source sent no checksums.
fn find_without_checksums<'a>(
    mut arrived: impl Iterator<Item = &'a Archive>,
    expected: &TreeChecksums,
) -> Option<&'a Archive> {
    let is_exempt =
        |archive: &Archive| archive.is_log() || *archive.split().1 == Archive::Checkpoint;
    arrived.find(|archive| !is_exempt(archive) && !expected.contains_key(&archive.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_tree_and_volume_needs_checksums() {
        let volume = Archive::Blocks("data".into());
        let arrived = [
            Archive::Checkpoint.for_container(Some("side")),
            Archive::Log,
            Archive::Files,
            volume.clone(),
        ];

        let mut expected =
            TreeChecksums::from([(Archive::Files.to_string(), Checksums::default())]);
        assert_eq!(find_without_checksums(arrived.iter(), &expected), Some(&volume));
        expected.insert(volume.to_string(), Checksums::default());

        assert_eq!(find_without_checksums(arrived.iter(), &expected), None);
    }
}
