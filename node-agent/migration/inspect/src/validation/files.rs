//! Validates the open and mapped files in the CRIU images. CRIU opens them before the processes
//! have their seccomp filter and while they still have all capabilities in their user namespace.
//! Field numbers come from CRIU's `fdinfo.proto` and its imports.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dray_criu::files::{
    ENTRY_KIND, ENTRY_REGULAR, ID, KIND_REGULAR, REGULAR_IS_EXTERNAL, REGULAR_NAME,
};
use dray_criu::memfds::INHERIT_KEY_PREFIX;
use dray_criu::wire::{MalformedMessage, RawMessage};

use super::images::ImageDir;
use super::paths::{FinalSymlink, MountTree};
use super::processes::NET_RAW;
use super::{ImageValidationError, RestoreSecurityContext, require};
use crate::manifest::SHARED_PIDS_KEY;

const ENTRY_INET: u32 = 4;
const ENTRY_INOTIFY: u32 = 13;
const ENTRY_UNIX: u32 = 16;
const ENTRY_MEMFD: u32 = 20;

const KIND_INET: u32 = 4;
const KIND_UNIX: u32 = 5;
const KIND_INOTIFY: u32 = 8;
const KIND_PACKET: u32 = 10;
const KIND_MEMFD: u32 = 18;
/// CRIU's type codes for the other kinds of open file that a restore allows: pipe, FIFO, eventfd,
/// epoll, signalfd, terminal, netlink socket, namespace, timerfd and pidfd. Excludes fanotify, tun,
/// BPF maps and plugin files.
const OTHER_KINDS: [u32; 10] = [2, 3, 6, 7, 9, 11, 13, 14, 17, 20];

const REGULAR_MOUNT: u32 = 7;
const INET_TYPE: u32 = 4;
const UNIX_NAME: u32 = 11;
const UNIX_DIRECTORY: u32 = 14;
const INOTIFY_WATCHES: u32 = 5;
const WATCH_HANDLE: u32 = 7;
const HANDLE_PATH: u32 = 4;

const DELETED_FILE: u32 = 1;
const DELETED_REMAP_ID: u32 = 2;
const DELETED_KIND: u32 = 3;
/// CRIU's remap type for a deleted open file that is restored from another hard link to it.
const LINKED: u32 = 0;
/// CRIU's remap type for a deleted open file that is recreated from a copy in the CRIU images (a
/// ghost file).
const GHOST: u32 = 1;
const GHOST_MODE: u32 = 3;
/// Number of bytes to read from CRIU's copy of a deleted file (a ghost file image): enough for its
/// metadata, which precedes the file contents.
const GHOST_HEADER_BYTES: u64 = 8 << 10;

/// A file that CRIU opens by its path.
struct NamedFile {
    path: PathBuf,
    final_symlink: FinalSymlink,
    /// The file's mount ID, if the CRIU images specify one.
    mount: Option<u32>,
}

pub(super) fn check(
    images: &ImageDir<'_>,
    security: &RestoreSecurityContext,
    tree: &MountTree,
) -> Result<(), ImageValidationError> {
    let mut named = BTreeMap::new();
    let mut sockets = BTreeSet::new();
    let mut memfds = Vec::new();
    let may_be_raw = security.capabilities & u64::from(NET_RAW) != 0;
    for file in images.read("files")?.entries() {
        let file = file?;
        match file.number(ENTRY_KIND)? {
            KIND_REGULAR => add_named_file(&mut named, &file.message(ENTRY_REGULAR)?)?,
            KIND_MEMFD => memfds.push(file.message(ENTRY_MEMFD)?.number(ID)?),
            KIND_INET if !is_raw(&file.message(ENTRY_INET)?)? => {}
            KIND_INET | KIND_PACKET => {
                require!(
                    may_be_raw,
                    "a process has a raw socket, but the container lacks the NET_RAW capability"
                )
            }
            KIND_UNIX => sockets.extend(bound_path(&file.message(ENTRY_UNIX)?)?),
            KIND_INOTIFY => check_watches(&file.message(ENTRY_INOTIFY)?, tree)?,
            kind => require!(
                OTHER_KINDS.contains(&kind),
                "a process has an open file of CRIU type {kind}, which is not allowed in \
                 containers"
            ),
        }
    }

    // A pre-copied memfd becomes a named file after this check, and must not take the place of
    // another.
    require!(!memfds.iter().any(|id| named.contains_key(id)), "duplicate file ID in files.img");
    let root = security.ids.iter().find(|range| range[0] == 0).map_or(0, |range| range[1]);
    for path in sockets.iter() {
        tree.check_socket(path, root)?;
    }

    if images.has("remap-fpath") {
        for entry in images.read("remap-fpath")?.entries() {
            check_deleted(images, &entry?, &mut named, tree)?;
        }
    }

    let mut seen = BTreeSet::new();
    let mut distinct = named.values().filter(|file| {
        seen.insert((file.path.as_os_str(), file.final_symlink == FinalSymlink::Followed))
    });
    distinct.try_for_each(|file| tree.check(&file.path, file.final_symlink).map(drop))
}

fn add_named_file(
    named: &mut BTreeMap<u32, NamedFile>,
    file: &RawMessage<'_>,
) -> Result<(), ImageValidationError> {
    let path = file.path(REGULAR_NAME)?.to_owned();
    // CRIU matches each path, minus its first character, against the keys of its inherited
    // descriptors.
    let key = path.as_os_str().as_encoded_bytes().get(1..).unwrap_or_default();
    let is_key =
        key == SHARED_PIDS_KEY.as_bytes() || key.starts_with(INHERIT_KEY_PREFIX.as_bytes());
    require!(
        !is_key && file.number(REGULAR_IS_EXTERNAL)? == 0,
        "{path:?} refers to a file descriptor inherited from the node"
    );

    // Ignore `O_NOFOLLOW` in the file's flags: CRIU opens mapped files with different flags.
    let final_symlink = FinalSymlink::Followed;
    // The lowest bit of a `sint32` is its sign.
    let mount = Some(file.number(REGULAR_MOUNT)?)
        .filter(|number| file.has(REGULAR_MOUNT) && number % 2 == 0);
    let before = named.insert(
        file.number(ID)?,
        NamedFile { path, final_symlink, mount: mount.map(|number| number / 2) },
    );
    require!(before.is_none(), "duplicate file ID in files.img");

    Ok(())
}

/// Returns the path to which a Unix socket is bound, or `None` for an unnamed or abstract socket.
fn bound_path(socket: &RawMessage<'_>) -> Result<Option<PathBuf>, MalformedMessage> {
    let name =
        socket.bytes(UNIX_NAME)?.split(|byte| *byte == 0).next().filter(|name| !name.is_empty());
    let dir = if socket.has(UNIX_DIRECTORY) { socket.path(UNIX_DIRECTORY)? } else { Path::new("") };
    Ok(name.map(|name| Path::new("/").join(dir).join(OsStr::from_bytes(name))))
}

fn is_raw(socket: &RawMessage<'_>) -> Result<bool, MalformedMessage> {
    Ok(![libc::SOCK_STREAM, libc::SOCK_DGRAM].contains(&socket.number(INET_TYPE)?.cast_signed()))
}

/// Requires a valid path for every inotify watch. Without one, CRIU opens the file by handle as
/// root, which can reach any file on the disk.
fn check_watches(inotify: &RawMessage<'_>, tree: &MountTree) -> Result<(), ImageValidationError> {
    for watch in inotify.messages(INOTIFY_WATCHES) {
        let watch = watch?;
        let handle = watch.message(WATCH_HANDLE)?;
        require!(
            handle.has(HANDLE_PATH),
            "an inotify watch refers to a file that has no path in the container"
        );

        // CRIU writes this path with or without a leading slash. For a watched symlink, it opens
        // the symlink itself.
        let path: PathBuf = Path::new("/").join(handle.path(HANDLE_PATH)?).components().collect();
        tree.check(&path, FinalSymlink::NotFollowed)?;
    }

    Ok(())
}

/// Validates a deleted open file in the CRIU images. CRIU temporarily restores the file's name as a
/// hard link to a stand-in (the remap file), and finally removes the stand-in, as root, from the
/// deleted file's mount. The stand-in must not be a symlink, because other paths could resolve
/// through it.
fn check_deleted(
    images: &ImageDir<'_>,
    entry: &RawMessage<'_>,
    named: &mut BTreeMap<u32, NamedFile>,
    tree: &MountTree,
) -> Result<(), ImageValidationError> {
    let id = entry.number(DELETED_FILE)?;
    let remap_id = entry.number(DELETED_REMAP_ID)?;
    let get = |id| named.get(&id).ok_or(MalformedMessage::Field(DELETED_FILE));
    let NamedFile { path, mount, .. } = get(id)?;

    let found = match entry.number(DELETED_KIND)? {
        LINKED => tree.check(&get(remap_id)?.path, FinalSymlink::Followed)?,
        GHOST => check_ghost(images, remap_id, path).and_then(|end| tree.check(path, end))?,
        _procfs_remap => return Ok(()),
    };
    let is_there =
        *mount == Some(found.id) && tree.check(path, FinalSymlink::NotFollowed)?.id == found.id;
    require!(is_there, "the mount ID of deleted file {path:?} does not match its path");

    // If the name has been reused since, CRIU picks a different one.
    named.entry(id).and_modify(|file| file.final_symlink = FinalSymlink::NotFollowed);
    Ok(())
}

/// Validates a ghost file (CRIU's copy of a deleted open file) and returns whether CRIU follows a
/// symlink at the end of its path. It does for a deleted directory, which it recreates at exactly
/// that path.
fn check_ghost(
    images: &ImageDir<'_>,
    number: u32,
    path: &Path,
) -> Result<FinalSymlink, ImageValidationError> {
    let image = images.read_prefix(&format!("ghost-file-{number:x}"), GHOST_HEADER_BYTES)?;
    let kind = image.first()?.number(GHOST_MODE)? & libc::S_IFMT;
    let is_harmless = ![libc::S_IFLNK, libc::S_IFCHR, libc::S_IFBLK].contains(&kind);
    require!(is_harmless, "deleted file {path:?} must not be a symlink or a device");
    Ok(if kind == libc::S_IFDIR { FinalSymlink::Followed } else { FinalSymlink::NotFollowed })
}
