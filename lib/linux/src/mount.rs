//! Attaches and removes mounts together with their mount points.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, linkat, statx};
use rustix::io::Errno;
use rustix::mount::{MoveMountFlags, OpenTreeFlags, UnmountFlags, move_mount, open_tree, unmount};

/// Whether something is mounted at `path`. A missing path is no mount point.
#[must_use]
pub fn is_mount_point(path: &Path) -> bool {
    let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Attaches a detached mount of a directory at `dir`, which is created if it is missing.
///
/// # Errors
/// Fails if `dir` can't be created, or with an error of move_mount(2), which leaves `dir` behind.
pub fn attach(mount: impl AsFd, dir: &Path) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    Ok(move_mount(mount, "", CWD, dir, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Unmounts `dir`, even if it is in use, and removes it. That also unmounts the copies in other
/// mount namespaces. Does nothing if `dir` is missing.
///
/// # Errors
/// `EPERM` without `CAP_SYS_ADMIN`, and `ENOTEMPTY` if `dir` has files after the unmount. It is no
/// error if nothing is mounted there.
pub fn remove_mount(dir: &Path) -> io::Result<()> {
    match unmount(dir, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL | Errno::NOENT) => {}
        Err(cause) => return Err(cause.into()),
    }

    match fs::remove_dir(dir) {
        Err(cause) if cause.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Creates a hard link although a directory above one of the paths is bind-mounted onto itself.
///
/// # Errors
/// Fails unless both paths are on the file system of their common ancestor.
pub fn link_across_mounts(existing: &Path, new: &Path) -> io::Result<()> {
    let split = |top| Some((top, existing.strip_prefix(top).ok()?, new.strip_prefix(top).ok()?));
    let (top, existing, new) =
        existing.ancestors().find_map(split).ok_or(ErrorKind::InvalidInput)?;

    // The copy has no submounts.
    let top =
        open_tree(CWD, top, OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC)?;
    Ok(linkat(&top, existing, &top, new, AtFlags::empty())?)
}
