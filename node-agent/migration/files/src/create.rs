//! Creates transferred files, directories and links on the target node, and sets their metadata.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid, chmodat, chownat,
    fstat, makedev, mkdirat, mknodat, openat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use crate::attributes;
use crate::error::{TreeApplyError, failed};
use crate::record::{Entry, EntryKind};

/// Opens an existing regular file to write changed blocks.
pub(super) fn reopen(
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
) -> Result<OwnedFd, TreeApplyError> {
    open_regular(parent, name).map_err(|cause| failed("open", &entry.path, cause))
}

fn open_regular(parent: &OwnedFd, name: &OsStr) -> Result<OwnedFd, Errno> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = openat(parent, name, flags, Mode::empty())?;
    if !FileType::from_raw_mode(fstat(&file)?.st_mode).is_file() {
        return Err(Errno::INVAL);
    }
    Ok(file)
}

/// Creates an empty file or directory, or a symlink, device node, FIFO or socket.
pub(super) fn create_node(
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
) -> Result<(), TreeApplyError> {
    let mode = Mode::from_bits_truncate(entry.mode);
    let node = |kind, device| mknodat(parent, name, kind, mode, device);
    let device = makedev(entry.major, entry.minor);
    let made = match entry.kind() {
        EntryKind::Directory => mkdirat(parent, name, mode),
        EntryKind::Symlink => symlinkat(OsStr::from_bytes(&entry.target), parent, name),
        EntryKind::CharacterDevice => node(FileType::CharacterDevice, device),
        EntryKind::BlockDevice => node(FileType::BlockDevice, device),
        EntryKind::Fifo => node(FileType::Fifo, 0),
        EntryKind::Socket => node(FileType::Socket, 0),
        // A regular file has yet to be written, and gets its mode with the rest of its metadata.
        EntryKind::File => mknodat(parent, name, FileType::RegularFile, Mode::RUSR | Mode::WUSR, 0),
        EntryKind::HardLink | EntryKind::Unknown => Err(Errno::INVAL),
    };

    made.map_err(|cause| failed("create", &entry.path, cause))
}

/// Removes a file or an empty directory.
pub(super) fn remove_node(parent: &OwnedFd, name: &OsStr) -> Result<(), Errno> {
    match unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(parent, name, AtFlags::REMOVEDIR),
        removed => removed,
    }
}

/// Sets a file's owner, mode and extended attributes. The owner comes first, because `chown` clears
/// setuid bits and file capabilities.
pub(super) fn set_metadata(
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
) -> Result<(), TreeApplyError> {
    let uid = Uid::from_raw(entry.uid);
    let gid = Gid::from_raw(entry.gid);
    chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| failed("set the owner of", &entry.path, cause))?;

    if entry.kind() != EntryKind::Symlink {
        // chmod follows symlinks, but we created this entry as a non-symlink and nobody else can
        // access it yet.
        chmodat(parent, name, Mode::from_bits_truncate(entry.mode), AtFlags::empty())
            .map_err(|cause| failed("set the mode of", &entry.path, cause))?;
    }

    attributes::write(parent, name, &entry.attributes)
        .map_err(|cause| failed("set the extended attributes of", &entry.path, cause))
}

/// Sets a file's mtime, leaving its atime unchanged.
pub(super) fn set_times(
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
) -> Result<(), TreeApplyError> {
    let modified =
        Timespec { tv_sec: entry.mtime_seconds, tv_nsec: i64::from(entry.mtime_nanoseconds) };
    let accessed = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let times = Timestamps { last_access: accessed, last_modification: modified };
    utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| failed("set the modification time of", &entry.path, cause))
}
