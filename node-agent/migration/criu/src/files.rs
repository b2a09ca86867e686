//! Adds entries to CRIU's `files.img`, which lists every open file.

use std::path::Path;

use crate::messages::{FileEntry, FileOwner, RegularFile, file_kind};
use crate::wire::MalformedMessage;

/// Returns the highest ID in `files.img`.
///
/// # Errors
/// Fails if an entry's ID is malformed.
pub fn last_id(files: &[FileEntry<'_>]) -> Result<u32, MalformedMessage> {
    files.iter().try_fold(0, |last, file| Ok(file.id()?.max(last)))
}

/// Returns a regular file with all the fields that CRIU requires. Its offset is zero.
#[must_use]
pub fn regular_file<'a>(id: u32, path: &Path, flags: u32, owner: FileOwner<'a>) -> RegularFile<'a> {
    let mut regular = RegularFile::default();
    regular.set_id(id);
    regular.set_flags(flags);
    regular.set_offset(0);
    regular.set_owner(owner);
    regular.set_path(path);
    regular
}

/// Wraps a regular file as an entry of `files.img`.
#[must_use]
pub fn regular_entry(id: u32, regular: RegularFile<'_>) -> FileEntry<'_> {
    let mut entry = FileEntry::default();
    entry.set_kind(file_kind::REGULAR);
    entry.set_id(id);
    entry.set_regular(regular);
    entry
}
