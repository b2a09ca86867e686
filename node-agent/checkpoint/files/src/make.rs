//! Makes entries of a directory at the target, and gives them what describes them.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid, chmodat, chownat, fstat,
    makedev, mkdirat, mknodat, openat, symlinkat, utimensat,
};
use rustix::io::Errno;

use crate::attributes;
use crate::error::{ApplyError, failed};
use crate::record::{Entry, Kind};

/// Makes a file, for its content.
pub(super) fn create(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<OwnedFd, ApplyError> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    openat(parent, name, flags, Mode::RUSR | Mode::WUSR).map_err(|cause| failed("create", &entry.path, cause))
}

/// Opens a file that has been made, for what has changed.
pub(super) fn reopen(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<OwnedFd, ApplyError> {
    let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let open = || {
        let file = openat(parent, name, flags, Mode::empty())?;
        match FileType::from_raw_mode(fstat(&file)?.st_mode) {
            FileType::RegularFile => Ok(file),
            FileType::Directory
            | FileType::Symlink
            | FileType::CharacterDevice
            | FileType::BlockDevice
            | FileType::Fifo
            | FileType::Socket
            | FileType::Unknown => Err(Errno::INVAL),
        }
    };
    open().map_err(|cause| failed("open", &entry.path, cause))
}

/// Makes what has no content.
pub(super) fn make(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<(), ApplyError> {
    let mode = Mode::from_bits_truncate(entry.mode);
    let node = |kind, device| mknodat(parent, name, kind, mode, device);
    let device = makedev(entry.major, entry.minor);
    let made = match entry.kind() {
        Kind::Directory => mkdirat(parent, name, mode),
        Kind::Symlink => symlinkat(OsStr::from_bytes(&entry.target), parent, name),
        Kind::CharacterDevice => node(FileType::CharacterDevice, device),
        Kind::BlockDevice => node(FileType::BlockDevice, device),
        Kind::Fifo => node(FileType::Fifo, 0),
        Kind::Socket => node(FileType::Socket, 0),
        Kind::File | Kind::HardLink | Kind::Unknown => Err(Errno::INVAL),
    };
    made.map_err(|cause| failed("make", &entry.path, cause))
}

/// Sets owner, mode and attributes. Owner first: changing it clears set-uid bits and file capabilities.
pub(super) fn describe(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<(), ApplyError> {
    let (uid, gid) = (Uid::from_raw(entry.uid), Gid::from_raw(entry.gid));
    chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| failed("set the owner of", &entry.path, cause))?;
    if entry.kind() != Kind::Symlink {
        // Not a symlink: it has been made as something else, and nobody else can reach it yet.
        chmodat(parent, name, Mode::from_bits_truncate(entry.mode), AtFlags::empty())
            .map_err(|cause| failed("set the mode of", &entry.path, cause))?;
    }
    attributes::write(parent, name, &entry.attributes)
        .map_err(|cause| failed("set the attributes of", &entry.path, cause))
}

/// Sets the time of the last change of content.
pub(super) fn set_times(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> Result<(), ApplyError> {
    let modified = Timespec { tv_sec: entry.mtime_seconds, tv_nsec: i64::from(entry.mtime_nanoseconds) };
    let accessed = Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT };
    let times = Timestamps { last_access: accessed, last_modification: modified };
    utimensat(parent, name, &times, AtFlags::SYMLINK_NOFOLLOW)
        .map_err(|cause| failed("set the time of", &entry.path, cause))
}
