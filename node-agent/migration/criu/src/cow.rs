//! Works around a CRIU bug that restores a child process with its parent's mapping of a different
//! offset in the same file.
//!
//! To restore copy-on-write sharing, CRIU lets a child inherit a private mapping from its parent if
//! address, length and file are equal (`check_cow_vmas` in CRIU's `mem.c`). It ignores the offset.
//! The child then reads the wrong part of the file.
//!
//! CRIU compares files by a 64-bit ID but uses only the lower 32 bits to open them. So this module
//! gives mappings that differ only in offset different upper 32 bits. Post-restore verification
//! compares the offsets, in case a later CRIU behaves differently.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::image_file::{ImageFile, ImagePatchError, images_named};
use crate::messages::{Mapping, Memory, mapping_status};
use crate::wire::MalformedMessage;

/// Start address, end address and CRIU file ID of a memory mapping.
type MappingKey = [u64; 3];

/// The file offsets that the dumped processes map for each address range and file.
type Offsets = BTreeMap<MappingKey, BTreeSet<u64>>;

/// For address ranges at which different processes map the same file at different offsets: a
/// distinct number for each offset.
type Ranks = BTreeMap<(MappingKey, u64), u64>;

/// Patches the CRIU images so that the restore never shares a memory mapping between processes that
/// map different file offsets. Idempotent.
///
/// # Errors
/// Fails if `images` can't be listed, or an `mm-*.img` is malformed or can't be read or written.
/// Some images may already be patched.
pub fn separate_offsets(images: &Path) -> Result<(), ImagePatchError> {
    let paths = images_named(images, "mm-")?;
    // Each process has one `mm-` image, and a single process has no parent to inherit from.
    if paths.len() < 2 {
        return Ok(());
    }

    let mut offsets = Offsets::new();
    for path in &paths {
        ImageFile::load(path.clone())?
            .read_first(|memory| collect_offsets(memory, &mut offsets))?;
    }

    let ranks = rank_conflicting_offsets(offsets);
    if ranks.is_empty() {
        return Ok(());
    }

    for path in paths {
        ImageFile::load(path)?.edit_each(|memory: &mut Memory<'_>| {
            memory.edit_mappings(|mapping| make_file_id_distinct(mapping, &ranks))
        })?;
    }

    Ok(())
}

/// Numbers the offsets of each mapping that has several. That number, the rank, becomes the upper
/// 32 bits of the file ID.
fn rank_conflicting_offsets(offsets: Offsets) -> Ranks {
    let mut ranks = Ranks::new();
    for (key, distinct_offsets) in offsets {
        if distinct_offsets.len() > 1 {
            for (rank, offset) in (0..).zip(distinct_offsets) {
                ranks.insert((key, offset), rank);
            }
        }
    }
    ranks
}

fn collect_offsets(memory: &Memory<'_>, offsets: &mut Offsets) -> Result<(), MalformedMessage> {
    for mapping in memory.mappings() {
        if let Some((key, offset)) = private_file_mapping(&mapping?)? {
            offsets.entry(key).or_default().insert(offset);
        }
    }
    Ok(())
}

fn make_file_id_distinct(mapping: &mut Mapping<'_>, ranks: &Ranks) -> Result<(), MalformedMessage> {
    if let Some((key @ [_, _, file], offset)) = private_file_mapping(mapping)?
        && let Some(rank) = ranks.get(&(key, offset))
    {
        mapping.set_file_id(rank << 32 | file);
    }
    Ok(())
}

fn private_file_mapping(
    mapping: &Mapping<'_>,
) -> Result<Option<(MappingKey, u64)>, MalformedMessage> {
    if mapping.status()? & mapping_status::PRIVATE_FILE == 0 {
        return Ok(None);
    }
    let file = mapping.file_id()? & u64::from(u32::MAX);
    Ok(Some(([mapping.start()?, mapping.end()?, file], mapping.offset()?)))
}
