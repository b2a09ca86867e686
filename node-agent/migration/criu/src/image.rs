//! Patches CRIU's images between dump and restore. The first two patches overwrite a varint in
//! place without changing its length.
//!
//! **Mark the network namespace as the container's own.** CRIU runs *inside* the container's
//! network namespace during a dump, so it treats that namespace as its own and skips it. CRIU could
//! instead run outside and dump the namespace as empty, but it would then walk the machine's whole
//! conntrack table twice while the container is frozen: 12 ms each time, with the usual 262144
//! buckets.
//!
//! The restore must create a new network namespace, so the inventory is patched to give CRIU's
//! namespace a different ID.
//!
//! **Clear the init process's parent-death signals.** A restored init starts as a child of CRIU and
//! is reparented to the shim when CRIU exits (see `dray_migration::restore`). That would trigger a
//! parent-death signal and kill init. The shim sets the signal again afterwards.
//!
//! **Remap the user namespace to the new task's host IDs.** A checkpoint restored as a different
//! task gets a different range of host UIDs and GIDs. Only the `userns` image contains host IDs;
//! all other images use IDs inside the namespace.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use dray_linux::IDS_PER_CONTAINER;
use dray_linux::error::{OsContext, OsError};
use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use thiserror::Error;

use crate::wire::{self, IMAGE_BYTES_MAX, MalformedMessage, RawMessage, join_body, split_body};

/// Size of the single magic number that starts CRIU's `inventory.img`, before the length of its
/// first entry.
const INVENTORY_MAGIC_BYTES: usize = 4;

/// Size of the two magic numbers that start every CRIU image except the inventory.
pub const MAGIC_BYTES: usize = 8;

/// Protobuf field number of CRIU's `pstree_entry.threads`. The root process is the first entry in
/// `pstree.img`.
const THREADS: u32 = 5;

/// Protobuf field number of CRIU's `core_entry.thread_core`.
const THREAD_CORE: u32 = 5;

/// Protobuf field number of CRIU's `thread_core_entry.pdeath_sig`.
const PARENT_DEATH_SIGNAL: u32 = 8;

/// Protobuf field number of CRIU's `inventory_entry.root_ids`, which holds the IDs of the CRIU
/// process's own namespaces and other resources.
const ROOT_IDS: u32 = 3;

/// Protobuf field number of CRIU's `task_kobj_ids_entry.net_ns_id`.
const NETWORK: u32 = 6;

/// Bit flipped in a CRIU image's network namespace ID to change the ID without changing its varint
/// length. The result can't collide: CRIU compares it only with other network namespace IDs, and a
/// dump has just one.
const NET_NS_ID_FLIP_BIT: u8 = 0x40;

/// An error patching a CRIU image.
#[derive(Debug, Error)]
pub enum ImagePatchError {
    /// The CRIU image file could not be read or written.
    #[error(transparent)]
    Os(#[from] OsError),
    /// The CRIU image file does not have the format that CRIU 4 writes.
    #[error("invalid CRIU 4 image {path}: {reason}")]
    Malformed { path: PathBuf, reason: &'static str },
}

/// Patches CRIU's `inventory.img` in `images` to say that the container's network namespace
/// differed from CRIU's own, so that the restore creates a new one.
///
/// # Errors
/// Fails if the inventory is missing, is malformed or has no network namespace ID.
pub fn mark_own_network_namespace(images: &Path) -> Result<(), ImagePatchError> {
    patch(&images.join("inventory.img"), |image| {
        let at = network_id(image)?;
        image[at] ^= NET_NS_ID_FLIP_BIT;
        Ok(())
    })
}

/// Clears the parent-death signal of every thread of the container's init process in the CRIU
/// images. Idempotent.
///
/// # Errors
/// Fails if the `pstree` image or one of init's `core` images is missing or malformed.
pub fn clear_parent_death_signals(images: &Path) -> Result<(), ImagePatchError> {
    let tree = images.join("pstree.img");
    let image = fs::read(&tree).path_context("read CRIU image", &tree)?;
    let threads = threads_of_root(&image)
        .map_err(|reason| ImagePatchError::Malformed { path: tree, reason })?;
    for thread in threads {
        patch(&images.join(format!("core-{thread}.img")), |image| {
            if let Some((at, length)) = parent_death_signal(image)? {
                clear(&mut image[at..at + length]);
            }
            Ok(())
        })?;
    }

    Ok(())
}

/// The user namespace entry from CRIU's `userns.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct UserNamespace {
    #[prost(message, repeated, tag = "1")]
    uid_map: Vec<Extent>,
    #[prost(message, repeated, tag = "2")]
    gid_map: Vec<Extent>,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Extent {
    #[prost(uint32, required, tag = "1")]
    first: u32,
    #[prost(uint32, required, tag = "2")]
    lower_first: u32,
    #[prost(uint32, required, tag = "3")]
    count: u32,
}

/// CRIU's record of a file that was deleted while still open (`remap-file-path.proto`).
#[derive(Clone, PartialEq, prost::Message)]
struct RemapEntry {
    /// How CRIU preserved the unlinked file: by copying it into a "ghost file" image (1), or with a
    /// new hard link (0 or unset).
    #[prost(int32, optional, tag = "3")]
    kind: Option<i32>,
}

/// Returns whether the CRIU dump created new hard links to unlinked open files (`--link-remap`),
/// and so changed the container's filesystem.
pub fn has_link_remaps(images: &Path) -> Result<bool, ImagePatchError> {
    let path = images.join("remap-fpath.img");
    let image = match fs::read(&path) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => return Ok(false),
        image => image.path_context("read CRIU image", &path)?,
    };
    contains_link_remap(&image).map_err(|reason| ImagePatchError::Malformed { path, reason })
}

fn contains_link_remap(image: &[u8]) -> Result<bool, &'static str> {
    for entry in split_body(image.get(MAGIC_BYTES..).unwrap_or_default()) {
        let entry = entry.map_err(|_| "entry length mismatch")?;
        let file = RemapEntry::decode(entry).map_err(|_| "malformed entry")?;
        if file.kind.unwrap_or_default() == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Remaps the user namespace in the CRIU images to the host UIDs and GIDs starting at `base`.
/// Idempotent. Images without a user namespace are left unchanged.
///
/// # Errors
/// Fails if the images cannot be read or written, or if they map IDs outside a single container's
/// range.
pub fn remap_host_ids(images: &Path, base: u32) -> Result<(), ImagePatchError> {
    for path in images_named(images, "userns-")? {
        patch(&path, |image| with_ids(image, base).map(|changed| *image = changed))?;
    }
    Ok(())
}

/// Lists the CRIU image files in `images` whose names start with `prefix`.
pub(crate) fn images_named(images: &Path, prefix: &str) -> Result<Vec<PathBuf>, OsError> {
    let entries: io::Result<Vec<_>> = fs::read_dir(images).and_then(Iterator::collect);
    let mut entries = entries.path_context("list", images)?;
    entries.retain(|entry| entry.file_name().as_encoded_bytes().starts_with(prefix.as_bytes()));
    Ok(entries.iter().map(fs::DirEntry::path).collect())
}

fn with_ids(image: &[u8], base: u32) -> Result<Vec<u8>, &'static str> {
    let (start, entry) = first_entry(image, MAGIC_BYTES)?;
    if start + entry.len() != image.len() {
        return Err("entry length mismatch");
    }

    let mut namespace =
        UserNamespace::decode(entry).map_err(|_| "malformed user namespace entry")?;
    // prost drops unknown fields, which would hide them from image validation.
    if namespace.encoded_len() < entry.len() {
        return Err("unknown field in the user namespace entry");
    }

    for map in [&mut namespace.uid_map, &mut namespace.gid_map] {
        shift(map, base).ok_or("ID map is not a single contiguous container range")?;
    }

    Ok([&image[..MAGIC_BYTES], &join_body([namespace.encode_to_vec()])].concat())
}

/// Shifts a user namespace's UID or GID map to start at host ID `base`. Its extents must be
/// contiguous on the host and fit in one container's ID range.
fn shift(map: &mut [Extent], base: u32) -> Option<()> {
    map.sort_by_key(|extent| extent.lower_first);
    let former = map.first()?.lower_first;
    let mut offset: u32 = 0;
    for extent in map {
        if extent.lower_first - former != offset {
            return None;
        }
        extent.lower_first = base.checked_add(offset)?;
        offset = offset.checked_add(extent.count).filter(|end| *end <= IDS_PER_CONTAINER)?;
    }
    Some(())
}

/// Reads a CRIU image file with a size limit. Validation checks the sizes only of images that
/// belong to the dumped process tree, and the migration's source node may send others.
pub(crate) fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    if fs::metadata(path)?.len() >= IMAGE_BYTES_MAX {
        return Err(io::ErrorKind::FileTooLarge.into());
    }
    fs::read(path)
}

/// Applies `edit` to the entries of a CRIU image file, and writes it back if they changed.
pub(crate) fn edit_entries(
    path: &Path,
    edit: impl FnOnce(&mut Vec<RawMessage<'_>>) -> Result<(), MalformedMessage>,
) -> Result<(), ImagePatchError> {
    patch(path, |image| {
        let (magic, body) = image.split_at_checked(MAGIC_BYTES).ok_or("truncated header")?;
        let edited = wire::entries(body)
            .collect::<Result<Vec<_>, _>>()
            .and_then(|mut all| edit(&mut all).map(|()| all));
        *image = [magic, &wire::encode_body(&edited.map_err(|_| "malformed entry")?)].concat();
        Ok(())
    })
}

/// Applies `edit` to a CRIU image file and writes it back if the contents changed.
fn patch(
    path: &Path,
    edit: impl FnOnce(&mut Vec<u8>) -> Result<(), &'static str>,
) -> Result<(), ImagePatchError> {
    let before = read_bounded(path).path_context("read CRIU image", path)?;
    let mut image = before.clone();
    edit(&mut image)
        .map_err(|reason| ImagePatchError::Malformed { path: path.to_owned(), reason })?;

    if image == before {
        Ok(())
    } else {
        Ok(fs::write(path, image).path_context("write CRIU image", path)?)
    }
}

/// Returns the offset and bytes of the first protobuf entry in a CRIU image file.
fn first_entry(image: &[u8], magic_bytes: usize) -> Result<(usize, &[u8]), &'static str> {
    let start = magic_bytes + size_of::<u32>();
    if image.len() < start {
        return Err("truncated header");
    }
    let entry = split_body(&image[magic_bytes..]).next().and_then(Result::ok);
    Ok((start, entry.ok_or("entry length mismatch")?))
}

/// Returns the byte offset of the network namespace ID in CRIU's `inventory.img`.
fn network_id(image: &[u8]) -> Result<usize, &'static str> {
    let (start, entry) = first_entry(image, INVENTORY_MAGIC_BYTES)?;
    if start + entry.len() != image.len() {
        return Err("entry length mismatch");
    }

    let (ids, length) =
        field(entry, ROOT_IDS, WireType::LengthDelimited).ok_or("missing root_ids")?;
    let (network, _) =
        field(&entry[ids..ids + length], NETWORK, WireType::Varint).ok_or("missing net_ns_id")?;
    Ok(start + ids + network)
}

/// Returns the in-container thread IDs of the root process in CRIU's `pstree.img`.
fn threads_of_root(image: &[u8]) -> Result<Vec<u64>, &'static str> {
    let (_, mut entry) = first_entry(image, MAGIC_BYTES)?;
    let mut threads = Vec::new();
    while let Some((at, length)) = field(entry, THREADS, WireType::Varint) {
        threads.push(decode_varint(&mut &entry[at..]).map_err(|_| "malformed varint")?);
        entry = &entry[at + length..];
    }
    if threads.is_empty() { Err("root process has no threads") } else { Ok(threads) }
}

/// Returns the byte offset and length of the parent-death signal in a thread's CRIU `core` image.
fn parent_death_signal(image: &[u8]) -> Result<Option<(usize, usize)>, &'static str> {
    let (start, entry) = first_entry(image, MAGIC_BYTES)?;
    let (core, length) =
        field(entry, THREAD_CORE, WireType::LengthDelimited).ok_or("missing thread_core")?;
    let signal = field(&entry[core..core + length], PARENT_DEATH_SIGNAL, WireType::Varint);
    Ok(signal.map(|(at, length)| (start + core + at, length)))
}

/// Overwrites a varint with zero without changing its length.
fn clear(varint: &mut [u8]) {
    for byte in varint {
        *byte &= 0x80;
    }
}

/// Finds a field in a protobuf message and returns the offset and length of its value.
fn field(message: &[u8], wanted: u32, wanted_wire: WireType) -> Option<(usize, usize)> {
    let mut rest = message;
    while !rest.is_empty() {
        let (tag, wire) = decode_key(&mut rest).ok()?;
        let length = match wire {
            WireType::Varint => rest.iter().position(|byte| byte & 0x80 == 0)? + 1,
            WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
            WireType::SixtyFourBit => 8,
            WireType::ThirtyTwoBit => 4,
            WireType::StartGroup | WireType::EndGroup => return None,
        };

        let start = message.len() - rest.len();
        rest = rest.get(length..)?;
        if tag == wanted && wire == wanted_wire {
            return Some((start, length));
        }
    }

    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `root_ids` of an inventory written by CRIU 4.2.1. The network namespace ID is 2.
    const IDS: &[u8] = b"\x08\x01\x10\x01\x18\x01 \x01(\x010\x028\x03@\x04H\x06";

    fn image(ids: &[u8]) -> Vec<u8> {
        let mut entry = b"\x08\x02\x10\x01\x1a".to_vec();
        entry.push(u8::try_from(ids.len()).unwrap());
        entry.extend(ids);
        entry.extend(b" \x01(\x010\x00X\x02b\x00");
        let length = u32::try_from(entry.len()).unwrap().to_le_bytes();
        [b"MAGI".as_slice(), &length, &entry].concat()
    }

    #[test]
    fn finds_network_namespace_id() {
        let image = image(IDS);
        let at = network_id(&image).unwrap();
        assert_eq!((image[at - 1], image[at]), (b'0', 2));
    }

    #[test]
    fn ghost_files_are_not_link_remaps() {
        let entry = |kind| {
            let entry = RemapEntry { kind }.encode_to_vec();
            [&u32::try_from(entry.len()).unwrap().to_le_bytes(), &entry[..]].concat()
        };
        let image = |kinds: &[Option<i32>]| {
            let entries: Vec<u8> = kinds.iter().flat_map(|kind| entry(*kind)).collect();
            [b"MAGIMAGI".as_slice(), &entries].concat()
        };

        for (kinds, expected) in [
            (vec![], false),
            (vec![Some(1), Some(1)], false),
            (vec![Some(1), Some(0)], true),
            (vec![None], true),
        ] {
            assert_eq!(contains_link_remap(&image(&kinds)), Ok(expected), "{kinds:?}");
        }

        assert!(contains_link_remap(&image(&[Some(1)])[..13]).is_err());
    }

    #[test]
    fn remaps_user_namespace_ids() {
        let map = |lower_first| vec![Extent { first: 0, lower_first, count: 65536 }];
        let namespace =
            |base| UserNamespace { uid_map: map(base), gid_map: map(base) }.encode_to_vec();
        let image = |base| {
            let entry = namespace(base);
            [b"MAGIMAGI".as_slice(), &u32::try_from(entry.len()).unwrap().to_le_bytes(), &entry]
                .concat()
        };
        assert_eq!(with_ids(&image(100), 2_000_000).unwrap(), image(2_000_000));
        assert_eq!(with_ids(&image(100), 100).unwrap(), image(100));

        let two =
            UserNamespace { uid_map: [map(1), map(2)].concat(), gid_map: map(1) }.encode_to_vec();
        let two = [b"MAGIMAGI".as_slice(), &u32::try_from(two.len()).unwrap().to_le_bytes(), &two]
            .concat();
        assert!(with_ids(&two, 5).is_err());

        assert!(with_ids(&image(1)[..20], 5).is_err());
    }

    /// Builds an image with two magic numbers and one entry.
    fn entry(content: &[u8]) -> Vec<u8> {
        let length = u32::try_from(content.len()).unwrap().to_le_bytes();
        [b"MAGIMAGI".as_slice(), &length, content].concat()
    }

    /// A `pstree` entry for a process with threads 1 and 300.
    const TREE: &[u8] = b"\x08\x01\x10\x00\x18\x01 \x01(\x01(\xac\x02";

    #[test]
    fn lists_only_root_process_threads() {
        let tree = [entry(TREE), b"\x0a\0\0\0\x08\x05\x10\x01\x18\x01 \x01(\x05".to_vec()].concat();
        assert_eq!(threads_of_root(&tree), Ok(vec![1, 300]));
        assert_eq!(threads_of_root(&entry(&TREE[..8])), Err("root process has no threads"));
        assert_eq!(threads_of_root(b"MAGIMAGI\x0a\0"), Err("truncated header"));
    }

    #[test]
    fn clears_only_parent_death_signal() {
        let with =
            |signal: &[u8]| entry(&[b"\x08\x01*\x06\x08\x00\x10\x00".as_slice(), signal].concat());
        let image = with(b"@\x09");
        assert_eq!(parent_death_signal(&image), Ok(Some((image.len() - 1, 1))));
        assert_eq!(parent_death_signal(&with(b"\x18\x00")), Ok(None));
        assert_eq!(parent_death_signal(&entry(b"\x08\x01")), Err("missing thread_core"));

        let mut number = *b"\x89\x01";
        clear(&mut number);
        assert_eq!(decode_varint(&mut number.as_slice()), Ok(0));
    }

    #[test]
    fn rejects_malformed_inventory() {
        let good = image(IDS);
        assert_eq!(network_id(&good[..5]), Err("truncated header"));
        assert_eq!(network_id(&good[..good.len() - 1]), Err("entry length mismatch"));
        assert_eq!(network_id(&image(&IDS[..10])), Err("missing net_ns_id"));
        assert_eq!(network_id(b"MAGI\x02\0\0\0\x08\x02"), Err("missing root_ids"));
    }
}
