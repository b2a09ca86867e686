//! Makes CRIU restore existing memfds, which already have their contents, instead of creating new
//! ones.
//!
//! CRIU can inherit a memfd only by its name, which isn't unique, and would then share one file
//! offset among all its descriptors. So the patch turns the memfd into an external regular file,
//! which CRIU reopens for each use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use crate::files::regular_file;
use crate::image_file::{ImageFile, ImagePatchError, images_named};
use crate::messages::{
    Descriptor, FileEntry, Mapping, MemfdInode, Memory, file_kind, mapping_status,
};
use crate::wire::MalformedMessage;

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
///
/// # Errors
/// Fails if an image is malformed or can't be read or written. The images may then be partly
/// patched, and a retry doesn't complete them.
pub fn make_external(
    images: &Path,
    keys: &[u64],
) -> Result<BTreeMap<u64, MemfdAttributes>, ImagePatchError> {
    let mut attributes_by_key = BTreeMap::new();
    let mut key_by_inode_id = BTreeMap::new();
    let path = images.join("memfd.img");
    if keys.is_empty() || !path.exists() {
        return Ok(attributes_by_key);
    }

    // Remove the memfds from `memfd.img`, so that CRIU doesn't create them.
    ImageFile::load(path)?.edit(|inodes: &mut Vec<MemfdInode<'_>>| {
        for inode in std::mem::take(inodes) {
            let key = memfd_key(inode.inode_number()?, inode.huge_page_flags()?.is_some());
            if keys.contains(&key) {
                key_by_inode_id.insert(inode.id()?, key);
                attributes_by_key.insert(key, attributes(&inode)?);
            } else {
                inodes.push(inode);
            }
        }
        Ok(())
    })?;

    convert_uses(images, &key_by_inode_id)?;
    Ok(attributes_by_key)
}

/// Turns the open files of the memfds in `key_by_inode_id` into regular files, and then the
/// descriptors and mappings of those files.
fn convert_uses(
    images: &Path,
    key_by_inode_id: &BTreeMap<u64, u64>,
) -> Result<(), ImagePatchError> {
    let mut converted_file_ids = BTreeSet::new();
    ImageFile::load(images.join("files.img"))?.edit_each(|file| {
        if let Some(id) = convert_file(file, key_by_inode_id)? {
            converted_file_ids.insert(id);
        }
        Ok(())
    })?;

    for path in images_named(images, "fdinfo-")? {
        ImageFile::load(path)?.edit_each(|fd| convert_descriptor(fd, &converted_file_ids))?;
    }

    for path in images_named(images, "mm-")? {
        ImageFile::load(path)?.edit_each(|memory: &mut Memory<'_>| {
            memory.edit_mappings(|mapping| convert_mapping(mapping, &converted_file_ids))
        })?;
    }

    Ok(())
}

fn attributes(inode: &MemfdInode<'_>) -> Result<MemfdAttributes, MalformedMessage> {
    Ok(MemfdAttributes {
        uid: inode.uid()?,
        gid: inode.gid()?,
        mode: inode.mode()?,
        size: inode.size()?,
        seals: inode.seals()?,
    })
}

/// Turns an open file of one of the memfds in `key_by_inode_id` into an external regular file,
/// which CRIU inherits under the name that derives from its [`memfd_key`]. Returns its file ID.
/// Returns `None`, and changes nothing, for any other file.
fn convert_file(
    entry: &mut FileEntry<'_>,
    key_by_inode_id: &BTreeMap<u64, u64>,
) -> Result<Option<u64>, MalformedMessage> {
    if entry.kind()? != file_kind::MEMFD {
        return Ok(None);
    }

    let memfd = entry.memfd()?.ok_or(MalformedMessage::Incomplete)?;
    let Some(key) = key_by_inode_id.get(&memfd.inode_id()?) else { return Ok(None) };
    let file_id = memfd.id()?;
    let mut regular =
        regular_file(file_id, inherit_key(*key).as_ref(), memfd.flags()?, memfd.owner()?);
    regular.set_offset(memfd.offset()?);
    regular.set_is_external(1);

    entry.set_kind(file_kind::REGULAR);
    entry.set_memfd(None);
    entry.set_regular(regular);

    Ok(Some(file_id.into()))
}

fn convert_descriptor(
    fd: &mut Descriptor<'_>,
    files: &BTreeSet<u64>,
) -> Result<(), MalformedMessage> {
    if fd.kind()? == file_kind::MEMFD && files.contains(&u64::from(fd.file_id()?)) {
        fd.set_kind(file_kind::REGULAR);
    }
    Ok(())
}

fn convert_mapping(
    mapping: &mut Mapping<'_>,
    files: &BTreeSet<u64>,
) -> Result<(), MalformedMessage> {
    let status = mapping.status()?;
    if status & mapping_status::MEMFD != 0 && files.contains(&mapping.file_id()?) {
        mapping.set_status(status & !mapping_status::MEMFD);
    }
    Ok(())
}
