//! Makes CRIU restore a deleted file from an existing one, which already has its contents, instead
//! of from its images.
//!
//! CRIU does that for a deleted file that still has another link ("link remap"): it links a
//! stand-in to the old path, opens that, and removes both names. So the patch turns each use of the
//! ghost file into such a remap.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use dray_linux::error::OsContext;

use crate::files::{self, FLAGS, ID, OFFSET, REGULAR_NAME, REGULAR_OWNER};
use crate::image::{ImagePatchError, MAGIC_BYTES, edit_entries, images_named};
use crate::wire::{self, MalformedMessage, RawMessage};

// Field numbers from CRIU's `ghost-file.proto`, `time.proto`, `remap-file-path.proto` and
// `fown.proto`.
const GHOST_UID: u32 = 1;
const GHOST_GID: u32 = 2;
const GHOST_MODE: u32 = 3;
const GHOST_DEVICE: u32 = 4;
const GHOST_INODE: u32 = 5;
const GHOST_TIMES: [u32; 2] = [7, 8];
const GHOST_SIZE: u32 = 10;
const TIME_SECONDS: u32 = 1;
const TIME_MICROSECONDS: u32 = 2;
const REMAP_STAND_IN: u32 = 2;
const REMAP_KIND: u32 = 3;
const KIND_LINKED: u32 = 0;
const KIND_GHOST: u32 = 1;
const OWNER_FIELDS: [u32; 5] = [1, 2, 3, 4, 5];
const HEADER_BYTES_MAX: u64 = 4096;

/// A deleted file in CRIU's images, with what CRIU would have set on it. The IDs are those inside
/// the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ghost {
    number: u32,
    /// The device and inode number on the source.
    pub id: [u64; 2],
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    /// `None` for a small file, which is complete in the images.
    pub size: Option<u64>,
    /// The times of the last access and modification, in seconds and microseconds.
    pub times: [[u64; 2]; 2],
}

/// Lists the deleted files in the images.
pub fn list(images: &Path) -> Result<Vec<Ghost>, ImagePatchError> {
    let read = |path: PathBuf| {
        let mut start = Vec::new();
        File::open(&path)
            .and_then(|file| file.take(HEADER_BYTES_MAX).read_to_end(&mut start))
            .path_context("read CRIU image", &path)?;
        ghost(&path, &start)
            .map_err(|_| ImagePatchError::Malformed { path, reason: "malformed ghost file" })
    };
    images_named(images, "ghost-file-")?.into_iter().map(read).collect()
}

fn ghost(path: &Path, image: &[u8]) -> Result<Ghost, MalformedMessage> {
    let digits = path.file_stem().and_then(|stem| stem.to_str()?.rsplit('-').next());
    let number = digits
        .and_then(|digits| u32::from_str_radix(digits, 16).ok())
        .ok_or(MalformedMessage::Corrupt)?;
    let header = wire::entries(image.get(MAGIC_BYTES..).unwrap_or_default())
        .next()
        .ok_or(MalformedMessage::Corrupt)??;
    let time = |field| {
        let time = header.message(field)?;
        Ok::<_, MalformedMessage>([time.long(TIME_SECONDS)?, time.long(TIME_MICROSECONDS)?])
    };

    // The kernel's encoding, which has the minor number in the low 20 bits.
    let device = header.number(GHOST_DEVICE)?;
    Ok(Ghost {
        number,
        id: [rustix::fs::makedev(device >> 20, device & 0xf_ffff), header.long(GHOST_INODE)?],
        uid: header.number(GHOST_UID)?,
        gid: header.number(GHOST_GID)?,
        mode: header.number(GHOST_MODE)?,
        size: header.has(GHOST_SIZE).then(|| header.long(GHOST_SIZE)).transpose()?,
        times: [time(GHOST_TIMES[0])?, time(GHOST_TIMES[1])?],
    })
}

/// Makes all uses of a deleted file refer to one ghost. CRIU makes a ghost for each use if the
/// inode number has more than 32 bits, as those of an image's files do, and would restore separate
/// files.
pub fn merge_duplicates(images: &Path) -> Result<(), ImagePatchError> {
    let remaps = images.join("remap-fpath.img");
    if !remaps.exists() {
        return Ok(());
    }

    let mut first_by_id = BTreeMap::new();
    let mut replacements = BTreeMap::new();
    for ghost in list(images)? {
        replacements.insert(ghost.number, *first_by_id.entry(ghost.id).or_insert(ghost.number));
    }

    edit_entries(&remaps, |remaps| {
        for remap in remaps {
            if remap.number(REMAP_KIND)? == KIND_GHOST
                && let Some(first) = replacements.get(&remap.number(REMAP_STAND_IN)?)
            {
                remap.set_numbers(REMAP_STAND_IN, [*first]);
            }
        }
        Ok(())
    })
}

/// Replaces a ghost file with stand-ins, one for each use, and returns their suffixes. The
/// stand-ins must be hard links at `path` plus a suffix, in the container.
pub fn use_stand_ins(
    images: &Path,
    ghost: &Ghost,
    path: &Path,
) -> Result<Vec<String>, ImagePatchError> {
    let mut last_id = 0;
    let mut ids = Vec::new();
    edit_entries(&images.join("files.img"), |all| files::last_id(all).map(|id| last_id = id))?;
    edit_entries(&images.join("remap-fpath.img"), |remaps| {
        for remap in remaps {
            if remap.number(REMAP_KIND)? == KIND_GHOST
                && remap.number(REMAP_STAND_IN)? == ghost.number
            {
                last_id = last_id.checked_add(1).ok_or(MalformedMessage::Corrupt)?;
                remap.set_numbers(REMAP_KIND, [KIND_LINKED]);
                remap.set_numbers(REMAP_STAND_IN, [last_id]);
                ids.push(last_id);
            }
        }
        Ok(())
    })?;

    let suffixes: Vec<String> = ids.iter().map(|id| format!(".{id}")).collect();
    edit_entries(&images.join("files.img"), |files| {
        let name = |suffix: &str| [path.as_os_str().as_encoded_bytes(), suffix.as_bytes()].concat();
        files.extend(ids.iter().zip(&suffixes).map(|(id, suffix)| regular_file(*id, name(suffix))));
        Ok(())
    })?;

    Ok(suffixes)
}

fn regular_file(id: u32, name: Vec<u8>) -> RawMessage<'static> {
    let [mut regular, mut owner]: [RawMessage<'_>; 2] = Default::default();
    for field in OWNER_FIELDS {
        owner.set_numbers(field, [0]);
    }

    for (field, number) in [(ID, id), (FLAGS, 0), (OFFSET, 0)] {
        regular.set_numbers(field, [number]);
    }

    regular.set_bytes(REGULAR_OWNER, [owner.encode()]);
    regular.set_bytes(REGULAR_NAME, [name]);
    files::regular_entry(id, &regular)
}
