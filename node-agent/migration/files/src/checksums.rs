//! Checksums a whole directory tree for the migration option `verify: contents`, without relying on
//! file times or on state kept by the file transfer.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use dray_process::checksums::Checksums;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, readlinkat, statat};

use crate::attributes::{self, ORIGIN};
use crate::record::path_of;
use crate::root::{TreeRoot, joined, names};
use crate::stamp::size;

/// Computes the checksums of a directory tree that isn't being modified. Ownership is omitted,
/// because a checkpoint may be restored with different UIDs and GIDs.
/// `prefix` starts each file's label. With `with_inodes`, inode numbers are included.
pub(super) fn of_tree(root: &TreeRoot, prefix: &str, with_inodes: bool) -> io::Result<Checksums> {
    let mut sums = Checksums::default();
    // The directories left to list. The empty path is the root.
    let mut pending = vec![Vec::new()];
    while let Some(parent) = pending.pop() {
        let directory = root.directory(&path_of(&parent))?;
        for name in names(&directory)? {
            let name = name?;
            let name = OsStr::from_bytes(name.as_bytes());
            let path = joined(&parent, name);
            let label = format!("{prefix}/{}", path.escape_ascii());
            let kind = add_entry(&directory, name, &label, &mut sums).map_err(|cause| {
                io::Error::new(cause.kind(), format!("failed to read {label}: {cause}"))
            })?;

            if with_inodes {
                sums.add_item(&format!("the identity of {label}"), identity(&directory, name)?)?;
            }

            if kind == FileType::Directory {
                pending.push(path);
            }
        }
    }

    Ok(sums)
}

/// Describes what decides the inode number that a container sees.
fn identity(directory: &OwnedFd, name: &OsStr) -> io::Result<String> {
    let inode = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_ino;
    let attributes = attributes::read(directory, name)?.unwrap_or_default();

    Ok(match attributes.iter().find(|attribute| attribute.name == ORIGIN) {
        Some(origin) => format!("inode {inode}, copied up from {}", origin.value.escape_ascii()),
        None => format!("inode {inode}"),
    })
}

/// Adds a directory entry to `sums` under `label`: a regular file's mode, size and contents, a
/// symlink's target, or the mode of anything else. Returns the entry's type.
fn add_entry(
    directory: &OwnedFd,
    name: &OsStr,
    label: &str,
    sums: &mut Checksums,
) -> io::Result<FileType> {
    let stat = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    let mode = stat.st_mode;
    if kind == FileType::RegularFile {
        sums.add_item(label, format!("mode {mode:o} and {} bytes", size(&stat)))?;
        let flags = OFlags::RDONLY
            | OFlags::NOFOLLOW
            | OFlags::NONBLOCK
            | OFlags::NOATIME
            | OFlags::CLOEXEC;
        let file = File::from(openat(directory, name, flags, Mode::empty())?);
        let whole_file = 0..size(&stat);
        let position_in_item = 0;
        sums.add_file(label, &file, whole_file, position_in_item)?;
    } else if kind == FileType::Symlink {
        let target = readlinkat(directory, name, Vec::new())?;
        sums.add_item(label, format!("a link to {}", target.as_bytes().escape_ascii()))?;
    } else {
        sums.add_item(label, format!("mode {mode:o}"))?;
    }

    Ok(kind)
}
