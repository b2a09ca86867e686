//! Validates the open and mapped files in the CRIU images. CRIU opens them before the processes
//! have their seccomp filter and while they still have all capabilities in their user namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dray_criu::memfds::INHERIT_KEY_PREFIX;
use dray_criu::messages::{
    FileEntry, GhostFile, InetSocket, Inotify, RegularFile, Remap, UnixSocket, file_kind,
    remap_kind,
};
use dray_criu::wire::MalformedMessage;

use super::images::ImageDir;
use super::paths::{FinalSymlink, MountTree};
use super::processes::NET_RAW;
use super::{ImageValidationError, RestoreSecurityContext, require};
use crate::manifest::SHARED_PIDS_KEY;

/// The kinds of open file that a restore allows without further checks. Excludes fanotify, tun, BPF
/// maps and plugin files.
const OTHER_KINDS: [u32; 10] = [
    file_kind::PIPE,
    file_kind::FIFO,
    file_kind::EVENTFD,
    file_kind::EPOLL,
    file_kind::SIGNALFD,
    file_kind::TERMINAL,
    file_kind::NETLINK_SOCKET,
    file_kind::NAMESPACE,
    file_kind::TIMERFD,
    file_kind::PIDFD,
];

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

/// The paths that CRIU will open or bind.
struct OpenedPaths {
    /// By file ID.
    named_files: BTreeMap<u32, NamedFile>,
    socket_paths: BTreeSet<PathBuf>,
}

/// Validates that every open or mapped file is of an allowed kind, and that every path which CRIU
/// will open stays inside the container.
pub(super) fn validate(
    images: &ImageDir<'_>,
    security: &RestoreSecurityContext,
    tree: &MountTree,
) -> Result<(), ImageValidationError> {
    let OpenedPaths { mut named_files, socket_paths } = check_entries(images, security, tree)?;

    let root_host_uid = root_host_uid(security);
    for path in &socket_paths {
        tree.check_socket(path, root_host_uid)?;
    }

    // Deleted files must be checked before the paths below, because this changes whether their last
    // component may be a symlink.
    if images.has("remap-fpath") {
        for entry in images.read("remap-fpath")?.entries() {
            check_deleted(images, &entry?, &mut named_files, tree)?;
        }
    }

    let mut checked = BTreeSet::new();
    for file in named_files.values() {
        let is_followed = file.final_symlink == FinalSymlink::Followed;
        let is_new = checked.insert((file.path.as_os_str(), is_followed));
        if is_new {
            tree.check_path(&file.path, file.final_symlink)?;
        }
    }
    Ok(())
}

/// Returns the host UID of the container's root user, which is 0 without a user namespace.
fn root_host_uid(security: &RestoreSecurityContext) -> u32 {
    for &[first_in_container, first_on_host, _count] in &security.ids {
        if first_in_container == 0 {
            return first_on_host;
        }
    }
    0
}

/// Checks that each entry of `files.img` is of an allowed kind, and returns the paths that remain
/// to be checked.
fn check_entries(
    images: &ImageDir<'_>,
    security: &RestoreSecurityContext,
    tree: &MountTree,
) -> Result<OpenedPaths, ImageValidationError> {
    let mut named_files = BTreeMap::new();
    let mut socket_paths = BTreeSet::new();
    let mut memfd_ids = Vec::new();
    let may_be_raw = security.capabilities & u64::from(NET_RAW) != 0;
    for file in images.read("files")?.entries() {
        let file: FileEntry<'_> = file?;
        match file.kind()? {
            file_kind::REGULAR => add_named_file(&mut named_files, &file.regular()?)?,
            file_kind::MEMFD => {
                let memfd = file.memfd()?.ok_or(MalformedMessage::Incomplete)?;
                memfd_ids.push(memfd.id()?);
            }
            // Ordinary IP sockets are always allowed. Only raw ones reach the next arm.
            file_kind::INET_SOCKET if !is_raw(&file.inet_socket()?)? => {}
            file_kind::INET_SOCKET | file_kind::PACKET_SOCKET => {
                require!(
                    may_be_raw,
                    "a process has a raw socket, but the container lacks the NET_RAW capability"
                )
            }
            file_kind::UNIX_SOCKET => socket_paths.extend(bound_path(&file.unix_socket()?)?),
            file_kind::INOTIFY => check_watches(&file.inotify()?, tree)?,
            kind => require!(
                OTHER_KINDS.contains(&kind),
                "a process has an open file of CRIU type {kind}, which is not allowed in \
                 containers"
            ),
        }
    }

    // After this validation, the entry of a pre-copied memfd is rewritten into a named file. If it
    // shared its ID with a file that is named already, it could take that file's place.
    require!(
        !memfd_ids.iter().any(|id| named_files.contains_key(id)),
        "duplicate file ID in files.img"
    );
    Ok(OpenedPaths { named_files, socket_paths })
}

/// Adds a file that CRIU opens by path to `named`, under its file ID. Rejects one that would give
/// the container a descriptor of the node.
fn add_named_file(
    named: &mut BTreeMap<u32, NamedFile>,
    file: &RegularFile<'_>,
) -> Result<(), ImageValidationError> {
    let path = file.path()?.to_owned();
    // CRIU matches each path, minus its first character, against the keys of its inherited
    // descriptors.
    let key = path.as_os_str().as_encoded_bytes().get(1..).unwrap_or_default();
    let names_inherited_fd =
        key == SHARED_PIDS_KEY.as_bytes() || key.starts_with(INHERIT_KEY_PREFIX.as_bytes());
    require!(
        !names_inherited_fd && file.is_external()? == 0,
        "{path:?} refers to a file descriptor inherited from the node"
    );

    // Ignore `O_NOFOLLOW` in the file's flags: CRIU opens mapped files with different flags.
    let final_symlink = FinalSymlink::Followed;
    let mount = file.zigzag_mount_id()?.and_then(decode_mount_id);
    let duplicate = named.insert(file.id()?, NamedFile { path, final_symlink, mount });
    require!(duplicate.is_none(), "duplicate file ID in files.img");

    Ok(())
}

/// In protobuf's zigzag encoding, an even number is twice the ID. An odd one is negative, which
/// means no mount.
fn decode_mount_id(zigzag: u32) -> Option<u32> {
    zigzag.is_multiple_of(2).then_some(zigzag / 2)
}

/// Returns the path to which a Unix socket is bound, or `None` for an unnamed or abstract socket.
fn bound_path(socket: &UnixSocket<'_>) -> Result<Option<PathBuf>, MalformedMessage> {
    let name = socket.name()?.split(|byte| *byte == 0).next().filter(|name| !name.is_empty());
    let dir = socket.directory()?.unwrap_or(Path::new(""));
    Ok(name.map(|name| Path::new("/").join(dir).join(OsStr::from_bytes(name))))
}

fn is_raw(socket: &InetSocket<'_>) -> Result<bool, MalformedMessage> {
    Ok(![libc::SOCK_STREAM, libc::SOCK_DGRAM].contains(&socket.socket_type()?.cast_signed()))
}

/// Requires a valid path for every inotify watch. Without one, CRIU opens the file by handle as
/// root, which can reach any file on the disk.
fn check_watches(inotify: &Inotify<'_>, tree: &MountTree) -> Result<(), ImageValidationError> {
    for watch in inotify.watches() {
        let handle = watch?.handle()?;
        let Some(path) = handle.path()? else {
            let reason = "an inotify watch refers to a file that has no path in the container";
            return Err(ImageValidationError::Forbidden(reason.to_owned()));
        };

        // CRIU writes this path with or without a leading slash. For a watched symlink, it opens
        // the symlink itself.
        let path: PathBuf = Path::new("/").join(path).components().collect();
        tree.check_path(&path, FinalSymlink::NotFollowed)?;
    }

    Ok(())
}

/// Validates a deleted open file in the CRIU images. CRIU temporarily restores the file's name as a
/// hard link to a stand-in (the remap file), and finally removes the stand-in, as root, from the
/// deleted file's mount. The stand-in must not be a symlink, because other paths could resolve
/// through it.
fn check_deleted(
    images: &ImageDir<'_>,
    entry: &Remap<'_>,
    named: &mut BTreeMap<u32, NamedFile>,
    tree: &MountTree,
) -> Result<(), ImageValidationError> {
    let id = entry.file_id()?;
    let stand_in_id = entry.stand_in()?;
    let named_file = |id| named.get(&id).ok_or(MalformedMessage::Incomplete);
    let NamedFile { path, mount: recorded_mount, .. } = named_file(id)?;

    let stand_in_mount = match entry.kind()? {
        remap_kind::LINKED => {
            tree.check_path(&named_file(stand_in_id)?.path, FinalSymlink::Followed)?
        }
        remap_kind::GHOST => {
            let final_symlink = check_ghost(images, stand_in_id, path)?;
            tree.check_path(path, final_symlink)?
        }
        _procfs_remap => return Ok(()),
    };
    // The deleted file's recorded mount, its path and its stand-in must all agree on the mount.
    let is_on_same_mount = *recorded_mount == Some(stand_in_mount.id)
        && tree.check_path(path, FinalSymlink::NotFollowed)?.id == stand_in_mount.id;
    require!(is_on_same_mount, "the mount ID of deleted file {path:?} does not match its path");

    // Tell the caller's check of this path not to follow a final symlink. If another file has taken
    // the deleted file's name, CRIU picks a different name, so it never follows a symlink that is
    // there now.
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
    let kind = image.first::<GhostFile>()?.mode()? & libc::S_IFMT;
    let is_harmless = ![libc::S_IFLNK, libc::S_IFCHR, libc::S_IFBLK].contains(&kind);
    require!(is_harmless, "deleted file {path:?} must not be a symlink or a device");
    Ok(if kind == libc::S_IFDIR { FinalSymlink::Followed } else { FinalSymlink::NotFollowed })
}
