//! Makes CRIU restore existing memfds, which already have their contents, instead of creating new
//! ones.
//!
//! CRIU can inherit a memfd only by its name, which isn't unique, and would then share one file
//! offset among all its descriptors. So the patch turns the memfd into an external regular file,
//! which CRIU reopens for each use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::cow::{FILE_ID, MAPPINGS, STATUS};
use crate::files::{
    ENTRY_KIND, ENTRY_REGULAR, FLAGS, ID, KIND_REGULAR, OFFSET, REGULAR_IS_EXTERNAL, REGULAR_NAME,
    REGULAR_OWNER,
};
use crate::image::{ImagePatchError, edit_entries, images_named};
use crate::wire::{MalformedMessage, RawMessage};

// Field numbers and flags from CRIU's `memfd.proto`, `fdinfo.proto` and `image.h`.
const INODE_UID: u32 = 2;
const INODE_GID: u32 = 3;
const INODE_SIZE: u32 = 4;
const INODE_NUMBER: u32 = 5;
const INODE_SEALS: u32 = 6;
const INODE_ID: u32 = 7;
const INODE_HUGE_PAGES: u32 = 8;
const INODE_MODE: u32 = 9;
const ENTRY_MEMFD: u32 = 20;
const DESCRIPTOR_KIND: u32 = 3;
const KIND_MEMFD: u32 = 18;
const MEMFD_OWNER: u32 = 4;
const MEMFD_INODE_ID: u32 = 5;
const IS_MEMFD_MAPPING: u64 = 1 << 14;

/// The start of every [`inherit_key`].
pub const INHERIT_KEY_PREFIX: &str = "dray-memfd[";

/// What CRIU would have set on a memfd. The IDs are those inside the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemfdAttributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub size: u64,
    pub seals: u32,
}

/// Identifies a memfd of the dump. Those of huge pages are numbered separately.
#[must_use]
pub fn memfd_key(inode: u64, is_huge: bool) -> u64 {
    // CRIU records the lower 32 bits.
    inode & u64::from(u32::MAX) | u64::from(is_huge) << 32
}

/// The name under which CRIU must inherit the memfd that replaces the one with this [`memfd_key`].
#[must_use]
pub fn inherit_key(key: u64) -> String {
    format!("{INHERIT_KEY_PREFIX}{key}]")
}

/// Makes the memfds with these keys ([`memfd_key`]) external, and returns the attributes of those
/// that the images use.
pub fn make_external(
    images: &Path,
    keys: &[u64],
) -> Result<BTreeMap<u64, MemfdAttributes>, ImagePatchError> {
    let mut found = BTreeMap::new();
    let mut key_of_id = BTreeMap::new();
    let path = images.join("memfd.img");
    if keys.is_empty() || !path.exists() {
        return Ok(found);
    }

    edit_entries(&path, |entries| {
        for entry in std::mem::take(entries) {
            let key = memfd_key(entry.long(INODE_NUMBER)?, entry.has(INODE_HUGE_PAGES));
            if keys.contains(&key) {
                key_of_id.insert(entry.long(INODE_ID)?, key);
                found.insert(key, attributes(&entry)?);
            } else {
                entries.push(entry);
            }
        }
        Ok(())
    })?;

    let mut files = BTreeSet::new();
    edit_entries(&images.join("files.img"), |entries| {
        entries
            .iter_mut()
            .try_for_each(|entry| convert_file(entry, &key_of_id).map(|id| files.extend(id)))
    })?;

    for path in images_named(images, "fdinfo-")? {
        edit_entries(&path, |entries| {
            entries.iter_mut().try_for_each(|fd| convert_descriptor(fd, &files))
        })?;
    }

    for path in images_named(images, "mm-")? {
        edit_entries(&path, |entries| {
            entries.iter_mut().try_for_each(|memory| convert_mappings(memory, &files))
        })?;
    }

    Ok(found)
}

fn attributes(inode: &RawMessage<'_>) -> Result<MemfdAttributes, MalformedMessage> {
    Ok(MemfdAttributes {
        uid: inode.number(INODE_UID)?,
        gid: inode.number(INODE_GID)?,
        mode: inode.number(INODE_MODE)?,
        size: inode.long(INODE_SIZE)?,
        seals: inode.number(INODE_SEALS)?,
    })
}

/// Converts an open file of one of the memfds, and returns its ID.
fn convert_file(
    entry: &mut RawMessage<'_>,
    key_of_id: &BTreeMap<u64, u64>,
) -> Result<Option<u64>, MalformedMessage> {
    if entry.number(ENTRY_KIND)? != KIND_MEMFD {
        return Ok(None);
    }

    let memfd = entry.message(ENTRY_MEMFD)?;
    let Some(key) = key_of_id.get(&memfd.long(MEMFD_INODE_ID)?) else { return Ok(None) };
    let id = memfd.long(ID)?;
    let mut regular = RawMessage::default();
    for field in [ID, FLAGS, OFFSET] {
        regular.set_long(field, memfd.long(field)?);
    }

    regular.set_bytes(REGULAR_OWNER, [memfd.bytes(MEMFD_OWNER)?]);
    regular.set_bytes(REGULAR_NAME, [inherit_key(*key)]);
    regular.set_numbers(REGULAR_IS_EXTERNAL, [1]);
    entry.set_numbers(ENTRY_KIND, [KIND_REGULAR]);
    entry.set_numbers(ENTRY_MEMFD, []);
    entry.set_bytes(ENTRY_REGULAR, [regular.encode()]);

    Ok(Some(id))
}

fn convert_descriptor(
    fd: &mut RawMessage<'_>,
    files: &BTreeSet<u64>,
) -> Result<(), MalformedMessage> {
    if fd.number(DESCRIPTOR_KIND)? == KIND_MEMFD && files.contains(&fd.long(ID)?) {
        fd.set_numbers(DESCRIPTOR_KIND, [KIND_REGULAR]);
    }
    Ok(())
}

fn convert_mappings(
    memory: &mut RawMessage<'_>,
    files: &BTreeSet<u64>,
) -> Result<(), MalformedMessage> {
    let mut mappings = Vec::new();
    for mapping in memory.messages(MAPPINGS) {
        let mut mapping = mapping?;
        let status = mapping.long(STATUS)?;
        if status & IS_MEMFD_MAPPING != 0 && files.contains(&mapping.long(FILE_ID)?) {
            mapping.set_long(STATUS, status & !IS_MEMFD_MAPPING);
        }
        mappings.push(mapping.encode());
    }

    memory.set_bytes(MAPPINGS, mappings);
    Ok(())
}
