//! Works around a CRIU bug that fails the restore of a process whose executable another one has
//! open with `O_PATH`, as systemd has its executor. CRIU records one open file for both, and the
//! kernel rejects such a descriptor as an executable.

use std::collections::BTreeMap;
use std::path::Path;

use crate::files::{last_id, regular_entry};
use crate::image_file::{ImageFile, ImagePatchError, images_named};
use crate::messages::{FileEntry, Memory, file_kind};
use crate::wire::MalformedMessage;

/// Gives each such executable an open file of its own.
///
/// # Errors
/// Fails if `files.img` or an `mm-*.img` is malformed or can't be read or written. Some images may
/// already be patched.
pub fn separate_from_paths(images: &Path) -> Result<(), ImagePatchError> {
    let readable_ids = ImageFile::load(images.join("files.img"))?.edit(add_readable_copies)?;
    if readable_ids.is_empty() {
        return Ok(());
    }

    for path in images_named(images, "mm-")? {
        ImageFile::load(path)?.edit_each(|memory: &mut Memory<'_>| {
            if let Some(id) = readable_ids.get(&memory.executable_id()?) {
                memory.set_executable_id(*id);
            }
            Ok(())
        })?;
    }

    Ok(())
}

/// Adds a read-only copy of each file that is open with `O_PATH`, and returns the IDs of the copies
/// by those of the originals. CRIU opens only the copies that are used.
fn add_readable_copies(
    files: &mut Vec<FileEntry<'_>>,
) -> Result<BTreeMap<u32, u32>, MalformedMessage> {
    let mut last_id = last_id(files)?;
    let mut ids = BTreeMap::new();
    let mut copies = Vec::new();
    for file in files.iter().filter(|file| file.kind() == Ok(file_kind::REGULAR)) {
        let mut regular = file.regular()?;
        if regular.flags()? & libc::O_PATH.cast_unsigned() != 0 {
            last_id = last_id.checked_add(1).ok_or(MalformedMessage::Corrupt)?;
            ids.insert(regular.id()?, last_id);
            regular.set_id(last_id);
            regular.set_flags(0);
            copies.push(regular_entry(last_id, regular));
        }
    }

    files.extend(copies);
    Ok(ids)
}
