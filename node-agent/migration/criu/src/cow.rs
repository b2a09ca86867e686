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
use std::fs;
use std::path::Path;

use dray_linux::error::OsContext;

use crate::image::{ImagePatchError, MAGIC_BYTES, images_named, read_bounded};
use crate::wire::{self, MalformedMessage, RawMessage};

// Field numbers and flags from CRIU's `mm.proto` and `vma.proto`.
pub(crate) const MAPPINGS: u32 = 14;
const START: u32 = 1;
const END: u32 = 2;
const OFFSET: u32 = 3;
pub(crate) const FILE_ID: u32 = 4;
pub(crate) const STATUS: u32 = 7;
const IS_PRIVATE_FILE: u64 = 1 << 6;

/// Start address, end address and CRIU file ID of a memory mapping.
type MappingKey = [u64; 3];

/// The file offsets that the dumped processes map for each address range and file.
type Offsets = BTreeMap<MappingKey, BTreeSet<u64>>;

/// For address ranges at which different processes map the same file at different offsets: a
/// distinct number for each offset.
type Ranks = BTreeMap<(MappingKey, u64), u64>;

/// Patches the CRIU images so that the restore never shares a memory mapping between processes that
/// map different file offsets. Idempotent.
pub fn separate_offsets(images: &Path) -> Result<(), ImagePatchError> {
    let paths = images_named(images, "mm-")?;
    if paths.len() < 2 {
        return Ok(());
    }

    let malformed = |path: &Path| ImagePatchError::Malformed {
        path: path.to_owned(),
        reason: "malformed mapping",
    };
    let read = |path: &Path| read_bounded(path).path_context("read CRIU image", path);
    let mut offsets = Offsets::new();
    for path in &paths {
        collect(&read(path)?, &mut offsets).map_err(|_| malformed(path))?;
    }

    let conflicts = offsets.into_iter().filter(|(_, all)| all.len() > 1);
    let ranks: Ranks = conflicts
        .flat_map(|(key, all)| all.into_iter().map(move |offset| (key, offset)).zip(0..))
        .collect();
    for path in paths.iter().filter(|_| !ranks.is_empty()) {
        let image = with_distinct_file_ids(&read(path)?, &ranks).map_err(|_| malformed(path))?;
        fs::write(path, image).path_context("write CRIU image", path)?;
    }

    Ok(())
}

fn collect(image: &[u8], offsets: &mut Offsets) -> Result<(), MalformedMessage> {
    for mapping in entry(image)?.messages(MAPPINGS) {
        if let Some((key, offset)) = private_file_mapping(&mapping?)? {
            offsets.entry(key).or_default().insert(offset);
        }
    }
    Ok(())
}

fn with_distinct_file_ids(image: &[u8], ranks: &Ranks) -> Result<Vec<u8>, MalformedMessage> {
    let mut memory = entry(image)?;
    let mut mappings = Vec::new();
    for mapping in memory.messages(MAPPINGS) {
        let mut mapping = mapping?;
        if let Some((key @ [_, _, file], offset)) = private_file_mapping(&mapping)?
            && let Some(rank) = ranks.get(&(key, offset))
        {
            mapping.set_long(FILE_ID, rank << 32 | file);
        }
        mappings.push(mapping.encode());
    }

    memory.set_bytes(MAPPINGS, mappings);
    Ok([&image[..MAGIC_BYTES], &wire::encode_body(&[memory])].concat())
}

fn entry(image: &[u8]) -> Result<RawMessage<'_>, MalformedMessage> {
    wire::entries(image.get(MAGIC_BYTES..).unwrap_or_default())
        .next()
        .ok_or(MalformedMessage::Corrupt)?
}

fn private_file_mapping(
    mapping: &RawMessage<'_>,
) -> Result<Option<(MappingKey, u64)>, MalformedMessage> {
    if mapping.long(STATUS)? & IS_PRIVATE_FILE == 0 {
        return Ok(None);
    }
    let file = mapping.long(FILE_ID)? & u64::from(u32::MAX);
    Ok(Some(([mapping.long(START)?, mapping.long(END)?, file], mapping.long(OFFSET)?)))
}
