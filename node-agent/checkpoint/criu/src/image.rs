//! Changes CRIU's images between a dump and a restore. The first two changes overwrite a number with another of the same
//! length.
//!
//! **"The network namespace is CRIU's own" becomes "is the container's own".**
//! CRIU runs *inside* the container's network namespace when it takes a dump. So it takes that namespace for its own, and
//! leaves it alone. We could let CRIU run outside and tell it to save the namespace as an empty one. But then it would go
//! through the machine's whole connection tracking table twice while the container is frozen: 12 ms each time, with the
//! usual 262144 buckets.
//!
//! The restore has to make a new network namespace. For that, the inventory must say that CRIU's namespace was another one.
//! That is one number.
//!
//! **The init's parent-death signals become none.**
//! A restored init is first a child of CRIU, and passes to the shim when CRIU ends (see [`mod@crate::restore`]). For the
//! kernel that is the death of a parent. If the init had asked for a signal at that moment, the signal would kill it. The
//! shim asks for the signal again afterwards.
//!
//! **The ids of the container's user namespace become those of the task that is made of it.**
//! If a checkpoint is restored as another task, that task has another range of ids on the machine. Only this image has ids
//! of the machine. All others have ids inside of the namespace.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use prost::Message as _;
use prost::encoding::{WireType, decode_key, decode_varint};
use thiserror::Error;

/// The inventory begins with its magic number. The length of the entry follows.
const INVENTORY_MAGIC_BYTES: usize = 4;

/// All other images begin with two magic numbers.
pub const MAGIC_BYTES: usize = 8;

/// The number of the field `pstree_entry.threads`. The entry of the root comes first.
const THREADS: u32 = 5;

/// The number of the field `core_entry.thread_core`.
const THREAD_CORE: u32 = 5;

/// The number of the field `thread_core_entry.pdeath_sig`.
const PARENT_DEATH_SIGNAL: u32 = 8;

/// The number of the field `inventory_entry.root_ids`, which has the ids of CRIU's own resources.
const ROOT_IDS: u32 = 3;

/// The number of the field `task_kobj_ids_entry.net_ns_id`.
const NETWORK: u32 = 6;

/// The bit that is flipped in the id. The number stays as long as it was. Ids are counted from 1 in each dump, and are
/// compared only with those of other network namespaces, of which there is one.
const ANOTHER: u8 = 0x40;

/// How many ids of the machine a container has.
const CONTAINER_IDS: u32 = 65_536;

/// Why an image could not be changed.
#[derive(Debug, Error)]
pub enum ImageError {
    /// The file can't be read or written.
    #[error("change {path}")]
    Io {
        /// The image.
        path: PathBuf,
        /// The cause.
        #[source]
        cause: io::Error,
    },
    /// The file's content isn't what CRIU writes.
    #[error("{path} is not an image as CRIU 4 writes it: {reason}")]
    Strange {
        /// The image.
        path: PathBuf,
        /// What is wrong with the content.
        reason: &'static str,
    },
}

/// Makes the inventory in `images` say that the container had a network namespace other than CRIU's.
///
/// # Errors
/// When the file isn't there, or isn't an inventory that names CRIU's network namespace.
pub fn give_own_network(images: &Path) -> Result<(), ImageError> {
    change(&images.join("inventory.img"), |image| {
        let at = network_id(image)?;
        image[at] ^= ANOTHER;
        Ok(())
    })
}

/// Makes the images say that no thread of the container's init has asked for a signal at its parent's death. Safe to
/// repeat.
///
/// # Errors
/// When the images of the process tree or of the init are missing, or aren't what CRIU writes.
pub fn forget_parent_death(images: &Path) -> Result<(), ImageError> {
    let tree = images.join("pstree.img");
    let image = fs::read(&tree).map_err(|cause| ImageError::Io { path: tree.clone(), cause })?;
    let threads = threads_of_root(&image).map_err(|reason| ImageError::Strange { path: tree, reason })?;
    for thread in threads {
        change(&images.join(format!("core-{thread}.img")), |image| {
            if let Some((at, length)) = parent_death_signal(image)? {
                clear(&mut image[at..at + length]);
            }
            Ok(())
        })?;
    }
    Ok(())
}

/// The message of CRIU's `userns.proto`.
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

/// An open file without a name, of CRIU's `remap-file-path.proto`.
#[derive(Clone, PartialEq, prost::Message)]
struct Nameless {
    /// What CRIU does about it. Its content is in an image (1), or CRIU has given it a new name (0, or none).
    #[prost(int32, optional, tag = "3")]
    kind: Option<i32>,
}

/// Whether the dump has given new names to open files that had lost theirs. So there are other files than before.
///
/// # Errors
/// When the images can't be read.
pub fn has_new_names(images: &Path) -> Result<bool, ImageError> {
    let path = images.join("remap-fpath.img");
    match fs::read(&path) {
        Ok(image) => new_names(&image).map_err(|reason| ImageError::Strange { path, reason }),
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(cause) => Err(ImageError::Io { path, cause }),
    }
}

fn new_names(image: &[u8]) -> Result<bool, &'static str> {
    let mut at = MAGIC_BYTES;
    while at < image.len() {
        let (start, entry) = first_entry(image, at)?;
        let file = Nameless::decode(entry).map_err(|_| "it has a broken entry")?;
        if file.kind.unwrap_or_default() == 0 {
            return Ok(true);
        }
        at = start + entry.len();
    }
    Ok(false)
}

/// Makes the container's user namespace use the machine's ids from `base` on. Safe to repeat. Images without a user
/// namespace stay as they are.
///
/// # Errors
/// When the images can't be listed or changed, or map ids outside of one container's range.
pub fn use_ids(images: &Path, base: u32) -> Result<(), ImageError> {
    let io = |cause| ImageError::Io { path: images.to_owned(), cause };
    for entry in fs::read_dir(images).map_err(io)? {
        let path = entry.map_err(io)?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.starts_with("userns-") {
            let image = fs::read(&path).map_err(|cause| ImageError::Io { path: path.clone(), cause })?;
            let changed = with_ids(&image, base);
            let changed = changed.map_err(|reason| ImageError::Strange { path: path.clone(), reason })?;
            if changed != image {
                fs::write(&path, changed).map_err(|cause| ImageError::Io { path, cause })?;
            }
        }
    }
    Ok(())
}

fn with_ids(image: &[u8], base: u32) -> Result<Vec<u8>, &'static str> {
    let (start, entry) = first_entry(image, MAGIC_BYTES)?;
    if start + entry.len() != image.len() {
        return Err("its length doesn't match");
    }
    let mut namespace = UserNamespace::decode(entry).map_err(|_| "it describes no user namespace")?;
    for map in [&mut namespace.uid_map, &mut namespace.gid_map] {
        shift(map, base).ok_or("it maps more or less than one range of ids")?;
    }
    let entry = namespace.encode_to_vec();
    let length = u32::try_from(entry.len()).map_err(|_| "it is too long")?;
    Ok([&image[..MAGIC_BYTES], &length.to_le_bytes(), &entry].concat())
}

/// Moves a map to `base`. Its extents must follow each other on the machine, and stay within one container's range.
fn shift(map: &mut [Extent], base: u32) -> Option<()> {
    map.sort_by_key(|extent| extent.lower_first);
    let former = map.first()?.lower_first;
    let mut offset: u32 = 0;
    for extent in map {
        if extent.lower_first - former != offset {
            return None;
        }
        extent.lower_first = base.checked_add(offset)?;
        offset = offset.checked_add(extent.count).filter(|end| *end <= CONTAINER_IDS)?;
    }
    Some(())
}

/// Reads an image, changes it, and writes it if it has changed.
fn change(path: &Path, edit: impl FnOnce(&mut [u8]) -> Result<(), &'static str>) -> Result<(), ImageError> {
    let io = |cause: io::Error| ImageError::Io { path: path.to_owned(), cause };
    let before = fs::read(path).map_err(io)?;
    let mut image = before.clone();
    edit(&mut image).map_err(|reason| ImageError::Strange { path: path.to_owned(), reason })?;
    if image == before { Ok(()) } else { fs::write(path, image).map_err(io) }
}

/// The first entry of an image: its offset, and its bytes.
fn first_entry(image: &[u8], magic_bytes: usize) -> Result<(usize, &[u8]), &'static str> {
    let start = magic_bytes + size_of::<u32>();
    let stated = image.get(magic_bytes..start).ok_or("it is too short")?;
    let stated = u32::from_le_bytes(stated.try_into().map_err(|_| "it is too short")?);
    let length = usize::try_from(stated).map_err(|_| "its length doesn't match")?;
    let entry = image.get(start..start + length).ok_or("its length doesn't match")?;
    Ok((start, entry))
}

/// The offset of the first byte of the network namespace's id in the inventory.
fn network_id(image: &[u8]) -> Result<usize, &'static str> {
    let (start, entry) = first_entry(image, INVENTORY_MAGIC_BYTES)?;
    if start + entry.len() != image.len() {
        return Err("its length doesn't match");
    }
    let (ids, length) = field(entry, ROOT_IDS, WireType::LengthDelimited).ok_or("it names no resources")?;
    let (network, _) =
        field(&entry[ids..ids + length], NETWORK, WireType::Varint).ok_or("it names no network")?;
    Ok(start + ids + network)
}

/// The threads of the first process of the tree, by their numbers in the container.
fn threads_of_root(image: &[u8]) -> Result<Vec<u64>, &'static str> {
    let (_, mut entry) = first_entry(image, MAGIC_BYTES)?;
    let mut threads = Vec::new();
    while let Some((at, length)) = field(entry, THREADS, WireType::Varint) {
        threads.push(decode_varint(&mut &entry[at..]).map_err(|_| "it has a broken number")?);
        entry = &entry[at + length..];
    }
    if threads.is_empty() { Err("its root has no thread") } else { Ok(threads) }
}

/// The offset of the signal in a thread's image, and the number of its bytes.
fn parent_death_signal(image: &[u8]) -> Result<Option<(usize, usize)>, &'static str> {
    let (start, entry) = first_entry(image, MAGIC_BYTES)?;
    let (core, length) =
        field(entry, THREAD_CORE, WireType::LengthDelimited).ok_or("it describes no thread")?;
    let signal = field(&entry[core..core + length], PARENT_DEATH_SIGNAL, WireType::Varint);
    Ok(signal.map(|(at, length)| (start + core + at, length)))
}

/// Replaces a number by zero without changing its length.
fn clear(varint: &mut [u8]) {
    for byte in varint {
        *byte &= 0x80;
    }
}

/// Finds a field of a message: the offset of its value, and the number of its bytes.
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

    /// As CRIU 4.2.1 wrote it: version, flags, ids of the root (network: 2), and more.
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
    fn finds_the_one_byte() {
        let image = image(IDS);
        let at = network_id(&image).unwrap();
        assert_eq!((image[at - 1], image[at]), (b'0', 2));
    }

    #[test]
    fn a_file_whose_content_is_in_an_image_has_no_new_name() {
        let entry = |kind| {
            let entry = Nameless { kind }.encode_to_vec();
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
            assert_eq!(new_names(&image(&kinds)), Ok(expected), "{kinds:?}");
        }
        assert!(new_names(&image(&[Some(1)])[..13]).is_err());
    }

    #[test]
    fn a_user_namespace_gets_other_ids() {
        let map = |lower_first| vec![Extent { first: 0, lower_first, count: 65536 }];
        let namespace = |base| UserNamespace { uid_map: map(base), gid_map: map(base) }.encode_to_vec();
        let image = |base| {
            let entry = namespace(base);
            [b"MAGIMAGI".as_slice(), &u32::try_from(entry.len()).unwrap().to_le_bytes(), &entry].concat()
        };
        assert_eq!(with_ids(&image(100), 2_000_000).unwrap(), image(2_000_000));
        assert_eq!(with_ids(&image(100), 100).unwrap(), image(100));
        let two = UserNamespace { uid_map: [map(1), map(2)].concat(), gid_map: map(1) }.encode_to_vec();
        let two = [b"MAGIMAGI".as_slice(), &u32::try_from(two.len()).unwrap().to_le_bytes(), &two].concat();
        assert!(with_ids(&two, 5).is_err());
        assert!(with_ids(&image(1)[..20], 5).is_err());
    }

    /// An image with two magics, of one entry.
    fn entry(content: &[u8]) -> Vec<u8> {
        let length = u32::try_from(content.len()).unwrap().to_le_bytes();
        [b"MAGIMAGI".as_slice(), &length, content].concat()
    }

    /// Threads 1 and 300, then the entry of another process.
    const TREE: &[u8] = b"\x08\x01\x10\x00\x18\x01 \x01(\x01(\xac\x02";

    #[test]
    fn lists_the_threads_of_the_root_alone() {
        let tree = [entry(TREE), b"\x0a\0\0\0\x08\x05\x10\x01\x18\x01 \x01(\x05".to_vec()].concat();
        assert_eq!(threads_of_root(&tree), Ok(vec![1, 300]));
        assert_eq!(threads_of_root(&entry(&TREE[..8])), Err("its root has no thread"));
        assert_eq!(threads_of_root(b"MAGIMAGI\x0a\0"), Err("it is too short"));
    }

    #[test]
    fn clears_the_signal_and_nothing_else() {
        let with = |signal: &[u8]| entry(&[b"\x08\x01*\x06\x08\x00\x10\x00".as_slice(), signal].concat());
        let image = with(b"@\x09");
        assert_eq!(parent_death_signal(&image), Ok(Some((image.len() - 1, 1))));
        assert_eq!(parent_death_signal(&with(b"\x18\x00")), Ok(None));
        assert_eq!(parent_death_signal(&entry(b"\x08\x01")), Err("it describes no thread"));
        let mut number = *b"\x89\x01";
        clear(&mut number);
        assert_eq!(decode_varint(&mut number.as_slice()), Ok(0));
    }

    #[test]
    fn refuses_what_is_no_inventory() {
        let good = image(IDS);
        assert_eq!(network_id(&good[..5]), Err("it is too short"));
        assert_eq!(network_id(&good[..good.len() - 1]), Err("its length doesn't match"));
        assert_eq!(network_id(&image(&IDS[..10])), Err("it names no network"));
        assert_eq!(network_id(b"MAGI\x02\0\0\0\x08\x02"), Err("it names no resources"));
    }
}
