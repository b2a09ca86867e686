//! Makes CRIU restore a deleted file from an existing one, which already has its contents, instead
//! of from its images.
//!
//! CRIU normally saves a deleted file that is still in use in its images, as a *ghost* file. For
//! each use, a *remap* in `remap-fpath.img` tells it to open the ghost instead of the old path.
//!
//! A deleted file that still has another link gets a *link remap* instead: CRIU links an existing
//! file (the *stand-in*) to the old path, opens that, and removes both names. So this module turns
//! the remaps to a ghost whose contents already exist into link remaps.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use dray_linux::error::OsContext;

use crate::files::{regular_entry, regular_file};
use crate::image_file::{ImageFile, ImagePatchError, MAGIC_BYTES, images_named};
use crate::messages::{FileEntry, FileOwner, GhostFile, Remap, Time, remap_kind};
use crate::wire::{self, MalformedMessage};

/// How much of a ghost image is read. Its first entry, which has only the file's attributes, is far
/// smaller.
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
///
/// # Errors
/// Fails if a `ghost-file-*.img` can't be listed or read, or has a malformed name or header.
pub fn list(images: &Path) -> Result<Vec<Ghost>, ImagePatchError> {
    images_named(images, "ghost-file-")?.into_iter().map(read_ghost).collect()
}

fn read_ghost(path: PathBuf) -> Result<Ghost, ImagePatchError> {
    let mut start = Vec::new();
    File::open(&path)
        .and_then(|file| file.take(HEADER_BYTES_MAX).read_to_end(&mut start))
        .path_context("read CRIU image", &path)?;

    ghost(&path, &start).map_err(|cause| ImagePatchError::Malformed { path, cause })
}

fn ghost(path: &Path, image: &[u8]) -> Result<Ghost, MalformedMessage> {
    let digits = path.file_stem().and_then(|stem| stem.to_str()?.rsplit('-').next());
    let number = digits
        .and_then(|digits| u32::from_str_radix(digits, 16).ok())
        .ok_or(MalformedMessage::Corrupt)?;
    let header: GhostFile<'_> = wire::first_entry(image.get(MAGIC_BYTES..).unwrap_or_default())?;

    let device = header.device()?;
    Ok(Ghost {
        number,
        id: [rustix::fs::makedev(device >> 20, device & 0xf_ffff), header.inode()?],
        uid: header.uid()?,
        gid: header.gid()?,
        mode: header.mode()?,
        size: header.size()?,
        times: [time(&header.accessed()?)?, time(&header.modified()?)?],
    })
}

fn time(time: &Time<'_>) -> Result<[u64; 2], MalformedMessage> {
    Ok([time.seconds()?, time.microseconds()?])
}

/// Makes all uses of a deleted file refer to one ghost. CRIU makes a ghost for each use if the
/// inode number has more than 32 bits, as those of an image's files do, and would restore separate
/// files.
///
/// # Errors
/// Fails if a ghost file or `remap-fpath.img` is unreadable or malformed, or the latter can't be
/// written. Images without `remap-fpath.img` are not an error.
pub fn merge_duplicates(images: &Path) -> Result<(), ImagePatchError> {
    let remaps = images.join("remap-fpath.img");
    if !remaps.exists() {
        return Ok(());
    }

    // Map each ghost's number to that of the first ghost with the same device and inode.
    let mut first_by_id = BTreeMap::new();
    let mut replacements = BTreeMap::new();
    for ghost in list(images)? {
        let first = *first_by_id.entry(ghost.id).or_insert(ghost.number);
        replacements.insert(ghost.number, first);
    }

    // In a remap to a ghost, the `stand_in` field holds the ghost's number.
    ImageFile::load(remaps)?.edit_each(|remap: &mut Remap<'_>| {
        if remap.kind()? == remap_kind::GHOST
            && let Some(first) = replacements.get(&remap.stand_in()?)
        {
            remap.set_stand_in(*first);
        }
        Ok(())
    })
}

/// Replaces a ghost file with stand-ins, one for each use, and returns their suffixes. The
/// stand-ins must be hard links at `path` plus a suffix, in the container.
///
/// # Errors
/// Fails if `files.img` or `remap-fpath.img` is malformed or can't be read or written. The remaps
/// may then refer to stand-ins that `files.img` lacks.
pub fn use_stand_ins(
    images: &Path,
    ghost: &Ghost,
    path: &Path,
) -> Result<Vec<String>, ImagePatchError> {
    let files = ImageFile::load(images.join("files.img"))?;
    let mut last_id = files.read_each(FileEntry::id)?.into_iter().max().unwrap_or(0);

    // Turn each remap to the ghost into a link remap to a new, unused file ID.
    let mut stand_in_ids = Vec::new();
    ImageFile::load(images.join("remap-fpath.img"))?.edit_each(|remap: &mut Remap<'_>| {
        if remap.kind()? == remap_kind::GHOST && remap.stand_in()? == ghost.number {
            last_id = last_id.checked_add(1).ok_or(MalformedMessage::Corrupt)?;
            remap.set_kind(remap_kind::LINKED);
            remap.set_stand_in(last_id);
            stand_in_ids.push(last_id);
        }
        Ok(())
    })?;

    // Add an entry for each new ID, with the path of its stand-in.
    files.edit(|entries| {
        let mut suffixes = Vec::new();
        for id in stand_in_ids {
            let suffix = format!(".{id}");
            let mut name = path.as_os_str().to_owned();
            name.push(&suffix);
            let open_flags = 0;
            let stand_in = regular_file(id, name.as_ref(), open_flags, no_owner());
            entries.push(regular_entry(id, stand_in));
            suffixes.push(suffix);
        }
        Ok(suffixes)
    })
}

fn no_owner<'a>() -> FileOwner<'a> {
    let mut owner = FileOwner::default();
    owner.set_uid(0);
    owner.set_effective_uid(0);
    owner.set_signal(0);
    owner.set_pid_type(0);
    owner.set_pid(0);
    owner
}
