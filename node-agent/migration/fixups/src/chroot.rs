//! Lets CRIU dump an init process that has called chroot(2).
//!
//! CRIU's code in that process looks for the container's procfs at `/proc`, and otherwise tries to
//! mount one, which the process may not. It needs the real one only for zombies, so it gets a stub,
//! which migrates with the files:
//!
//! ```text
//! proc/self -> 1     proc/1/cgroup (empty)     proc/1/task/TID -> ..
//! ```

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::{fs, io};

use dray_linux::mount_view::{MountView, is_chrooted};
use dray_linux::process::on_own_thread;
use dray_memory::dirty::process::container_pid;
use nix::unistd::{Gid, Uid, setfsgid, setfsuid};
use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, ResolveFlags, StatVfsMountFlags, fstat, mkdirat, mknodat,
    open, openat2, readlinkat, statat, statvfs, symlinkat, unlinkat,
};
use rustix::io::Errno;
use rustix::thread::{capabilities, set_capabilities};

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);
/// Tells the stub's directories from an empty `/proc` of the application.
const STUB_MARK: Mode = Mode::SVTX;
/// Maximum number of the links of an earlier dump that are examined. The container can add any
/// number. Far more than a dump leaves.
const STALE_LINKS_MAX: usize = 4096;

/// Returns the root directory of a chrooted process if it can't take the stub. It must be in the
/// writable layer, which nobody else changes.
///
/// # Errors
/// Fails if the root directory or the mounts of a chrooted `init` can't be inspected.
pub fn unsupported_root(init: i32) -> io::Result<Option<PathBuf>> {
    if !is_chrooted(init) {
        return Ok(None);
    }

    let link = format!("/proc/{init}/root");
    let root = fs::read_link(&link)?;
    let is_usable = fs::metadata(&link)?.dev() == fs::metadata(MountView::of(init)?.root())?.dev()
        && !statvfs(&link)?.f_flag.contains(StatVfsMountFlags::RDONLY)
        && !root.as_os_str().as_encoded_bytes().ends_with(b" (deleted)");
    Ok((!is_usable).then_some(root))
}

/// Creates or repairs the stub, if the frozen init process needs one. A FIFO in it would block CRIU
/// forever.
///
/// # Errors
/// Returns `Unsupported` for a root that [`unsupported_root`] reports. Also fails if a file,
/// symlink or mount is in the place of one of the stub's directories. A partial stub may remain.
pub fn ensure_proc_stub(init: i32) -> io::Result<()> {
    if !is_chrooted(init) {
        return Ok(());
    }
    if unsupported_root(init)?.is_some() {
        return Err(io::ErrorKind::Unsupported.into());
    }

    let tids = fs::read_dir(format!("/proc/{init}/task"))?.flatten();
    let tids = tids
        .filter_map(|thread| container_pid(thread.file_name().to_str()?.parse().ok()?).ok()?)
        .map(|tid| tid.to_string());
    let root = open(format!("/proc/{init}/root"), DIRECTORY, Mode::empty())?;
    let tids: BTreeSet<String> = tids.collect();
    as_owner_of(&root, || create_stub(&root, &tids))
}

/// Removes the stub of a frozen init process that will resume, and nothing that isn't part of it.
///
/// # Errors
/// Fails if the root can't be inspected, or a part of the stub can't be removed. A missing part, or
/// a directory with other files in it, ends the removal without an error.
pub fn remove_proc_stub(init: i32) -> io::Result<()> {
    if !is_chrooted(init) || unsupported_root(init)?.is_some() {
        return Ok(());
    }

    let root = open(format!("/proc/{init}/root"), DIRECTORY, Mode::empty())?;
    as_owner_of(&root, || match remove_stub(&root) {
        Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
        removed => removed,
    })
}

fn as_owner_of(
    root: &OwnedFd,
    change: impl FnOnce() -> Result<(), Errno> + Send,
) -> io::Result<()> {
    let changed = on_own_thread(|| {
        become_owner_of(root)?;
        change()
    });
    Ok(changed??)
}

/// The node's root user has no ID on the container's file systems. Affects only this thread.
fn become_owner_of(root: &OwnedFd) -> Result<(), Errno> {
    let owner = fstat(root)?;
    let privileges = capabilities(None)?;

    setfsgid(Gid::from_raw(owner.st_gid));
    setfsuid(Uid::from_raw(owner.st_uid));
    set_capabilities(None, privileges)
}

fn remove_stub(root: &OwnedFd) -> Result<(), Errno> {
    let proc = open_directory(root, "proc")?;
    let process = open_directory(&proc, "1")?;

    remove_links_except(&open_directory(&process, "task")?, &BTreeSet::new())?;
    unlinkat(&process, "task", AtFlags::REMOVEDIR)?;
    unlinkat(&process, "cgroup", AtFlags::empty())?;
    unlinkat(&proc, "1", AtFlags::REMOVEDIR)?;
    unlinkat(&proc, "self", AtFlags::empty())?;

    if Mode::from_raw_mode(fstat(&proc)?.st_mode).contains(STUB_MARK) {
        unlinkat(root, "proc", AtFlags::REMOVEDIR)?;
    }
    Ok(())
}

fn create_stub(root: &OwnedFd, tids: &BTreeSet<String>) -> Result<(), Errno> {
    let proc = ensure_directory(root, "proc")?;
    let process = ensure_directory(&proc, "1")?;
    let threads = ensure_directory(&process, "task")?;
    ensure_link(&proc, "self", "1")?;

    let cgroup = statat(&process, "cgroup", AtFlags::SYMLINK_NOFOLLOW);
    if !cgroup
        .is_ok_and(|file| FileType::from_raw_mode(file.st_mode).is_file() && file.st_size == 0)
    {
        let _absent = unlinkat(&process, "cgroup", AtFlags::empty());
        mknodat(&process, "cgroup", FileType::RegularFile, Mode::from_raw_mode(0o444), 0)?;
    }

    remove_links_except(&threads, tids)?;
    for tid in tids {
        ensure_link(&threads, tid, "..")?;
    }
    Ok(())
}

fn remove_links_except(threads: &OwnedFd, tids: &BTreeSet<String>) -> Result<(), Errno> {
    for link in Dir::read_from(threads)?.flatten().take(STALE_LINKS_MAX) {
        if link.file_type() == FileType::Symlink
            && !tids.contains(&*link.file_name().to_string_lossy())
        {
            unlinkat(threads, link.file_name(), AtFlags::empty())?;
        }
    }
    Ok(())
}

fn ensure_directory(parent: &OwnedFd, name: &str) -> Result<OwnedFd, Errno> {
    match mkdirat(parent, name, Mode::from_raw_mode(0o555) | STUB_MARK) {
        Ok(()) | Err(Errno::EXIST) => open_directory(parent, name),
        Err(cause) => Err(cause),
    }
}

fn open_directory(parent: &OwnedFd, name: &str) -> Result<OwnedFd, Errno> {
    openat2(
        parent,
        name,
        DIRECTORY,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV,
    )
}

fn ensure_link(dir: &OwnedFd, name: &str, target: &str) -> Result<(), Errno> {
    if readlinkat(dir, name, []).is_ok_and(|found| found.as_bytes() == target.as_bytes()) {
        return Ok(());
    }
    let _absent = unlinkat(dir, name, AtFlags::empty());
    symlinkat(target, dir, name)
}
