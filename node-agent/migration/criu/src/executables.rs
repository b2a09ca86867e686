//! Works around a CRIU bug that fails the restore of a process whose executable another one has
//! open with `O_PATH`, as systemd has its executor. CRIU records one open file for both, and the
//! kernel rejects such a descriptor as an executable.

use std::collections::BTreeMap;
use std::path::Path;

use crate::files::{ENTRY_KIND, ENTRY_REGULAR, FLAGS, ID, KIND_REGULAR, last_id, regular_entry};
use crate::image::{ImagePatchError, edit_entries, images_named};
use crate::wire::{MalformedMessage, RawMessage};

/// The field `exe_file_id` in CRIU's `mm.proto`.
const EXECUTABLE: u32 = 12;

/// Gives each such executable an open file of its own.
pub fn separate_from_paths(images: &Path) -> Result<(), ImagePatchError> {
    let mut readable_ids = BTreeMap::new();
    edit_entries(&images.join("files.img"), |files| add_readable_copies(files, &mut readable_ids))?;
    if readable_ids.is_empty() {
        return Ok(());
    }

    let switch = |memory: &mut RawMessage<'_>| {
        if let Some(id) = readable_ids.get(&memory.number(EXECUTABLE)?) {
            memory.set_numbers(EXECUTABLE, [*id]);
        }
        Ok(())
    };
    images_named(images, "mm-")?
        .iter()
        .try_for_each(|path| edit_entries(path, |entries| entries.iter_mut().try_for_each(switch)))
}

/// Adds a read-only copy of each file that is open with `O_PATH`. CRIU opens only those that are
/// used.
fn add_readable_copies(
    files: &mut Vec<RawMessage<'_>>,
    ids: &mut BTreeMap<u32, u32>,
) -> Result<(), MalformedMessage> {
    let mut last_id = last_id(files)?;
    let mut copies = Vec::new();
    for file in
        files.iter().filter(|file| file.number(ENTRY_KIND).is_ok_and(|kind| kind == KIND_REGULAR))
    {
        let mut regular = file.message(ENTRY_REGULAR)?;
        if regular.number(FLAGS)? & libc::O_PATH.cast_unsigned() != 0 {
            last_id = last_id.checked_add(1).ok_or(MalformedMessage::Corrupt)?;
            ids.insert(regular.number(ID)?, last_id);
            regular.set_numbers(ID, [last_id]);
            regular.set_numbers(FLAGS, [0]);
            copies.push(regular_entry(last_id, &regular));
        }
    }

    files.extend(copies);
    Ok(())
}
