//! The entries of CRIU's `files.img`, which lists every open file. Field numbers come from
//! `fdinfo.proto` and `regfile.proto`.

use crate::wire::{MalformedMessage, RawMessage};

pub const ENTRY_KIND: u32 = 1;
const ENTRY_ID: u32 = 2;
pub const ENTRY_REGULAR: u32 = 3;
pub const KIND_REGULAR: u32 = 1;
/// The ID, flags and offset have the same numbers for memfds and regular files.
pub const ID: u32 = 1;
pub(crate) const FLAGS: u32 = 2;
pub(crate) const OFFSET: u32 = 3;
pub(crate) const REGULAR_OWNER: u32 = 5;
pub const REGULAR_NAME: u32 = 6;
pub const REGULAR_IS_EXTERNAL: u32 = 9;

/// Returns the highest ID in `files.img`.
pub(crate) fn last_id(files: &[RawMessage<'_>]) -> Result<u32, MalformedMessage> {
    files.iter().try_fold(0, |last, file| Ok(file.number(ENTRY_ID)?.max(last)))
}

/// Wraps a regular file as an entry of `files.img`.
pub(crate) fn regular_entry(id: u32, regular: &RawMessage<'_>) -> RawMessage<'static> {
    let mut entry = RawMessage::default();
    entry.set_numbers(ENTRY_KIND, [KIND_REGULAR]);
    entry.set_numbers(ENTRY_ID, [id]);
    entry.set_bytes(ENTRY_REGULAR, [regular.encode()]);
    entry
}
