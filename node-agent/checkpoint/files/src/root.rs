//! The directory in which a tree is read or made, and its entries.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use nix::sched::{CloneFlags, setns, unshare};
use rustix::fs::{
    AtFlags, Dir, Mode, OFlags, ResolveFlags, Stat, StatxAttributes, StatxFlags, fstat, fstatfs, open,
    openat2, statx,
};
use rustix::io::Errno;
use rustix::mount::{OpenTreeFlags, open_tree};

/// Beneath the directory and through no symlink.
const INSIDE: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// The same, where a path begins with a slash.
const WITHIN: ResolveFlags =
    ResolveFlags::IN_ROOT.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// `TMPFS_MAGIC` (statfs(2)).
const TMPFS: u64 = 0x0102_1994;

/// An open directory, beneath which everything stays.
#[derive(Debug)]
pub(super) struct Root {
    fd: OwnedFd,
    /// The file system's device number.
    pub(super) device: u64,
    /// Whether it is a tmpfs.
    pub(super) tmpfs: bool,
}

impl Root {
    pub(super) fn open(path: &Path) -> Result<Self, Errno> {
        Self::of(open(path, directory(), Mode::empty())?)
    }

    /// Opens the tmpfs that is mounted at `path` of a container, if there is one. `container` is the container's root, which
    /// its processes can change at any time, as they can put links below it. So no link is followed, and what is found must
    /// be a mount's own root.
    pub(super) fn mounted(container: &Path, path: &Path) -> Result<Option<Self>, Errno> {
        let namespace = container.with_file_name("ns/mnt");
        let container = open(container, directory(), Mode::empty())?;
        let fd = openat2(&container, path, directory(), Mode::empty(), WITHIN)?;
        let is_mount = statx(&fd, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?
            .stx_attributes
            .contains(StatxAttributes::MOUNT_ROOT);
        // Without the copy, a scan refuses the tree if it meets another mount.
        let fd = uncovered(&fd, &namespace).unwrap_or(fd);
        Ok(Some(Self::of(fd)?).filter(|root| is_mount && root.tmpfs))
    }

    fn of(fd: OwnedFd) -> Result<Self, Errno> {
        let device = fstat(&fd)?.st_dev;
        let tmpfs = u64::try_from(fstatfs(&fd)?.f_type).is_ok_and(|kind| kind == TMPFS);
        Ok(Self { fd, device, tmpfs })
    }

    pub(super) fn fd(&self) -> &OwnedFd {
        &self.fd
    }

    pub(super) fn stat(&self) -> Result<Stat, Errno> {
        fstat(&self.fd)
    }

    /// Opens a directory of the tree; the root itself for an empty path.
    pub(super) fn directory(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let here = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        openat2(&self.fd, here, directory(), Mode::empty(), INSIDE)
    }
}

/// Opens a copy of a mount without the mounts below it, such as secrets in `/run`. The copy shows their mount points, which
/// the target needs. Only a thread in the mount's own namespace may copy it (open_tree(2)).
fn uncovered(mount: &OwnedFd, namespace: &Path) -> Option<OwnedFd> {
    let namespace = std::fs::File::open(namespace).ok()?;
    let copy = || {
        unshare(CloneFlags::CLONE_FS).and_then(|()| setns(namespace, CloneFlags::CLONE_NEWNS)).ok()?;
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        openat2(open_tree(mount, "", flags).ok()?, ".", directory(), Mode::empty(), INSIDE).ok()
    };
    std::thread::scope(|scope| scope.spawn(copy).join().ok()?)
}

fn directory() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC
}

/// The names in a directory. There may be more than fit into memory.
pub(super) fn names(
    directory: &OwnedFd,
) -> Result<impl Iterator<Item = Result<CString, Errno>> + use<>, Errno> {
    let names = Dir::read_from(directory)?.map(|entry| entry.map(|entry| entry.file_name().to_owned()));
    Ok(names.filter(|name| !matches!(name.as_deref().map(CStr::to_bytes), Ok(b"." | b".."))))
}

/// The path of an entry of a directory.
pub(super) fn joined(directory: &[u8], name: &OsStr) -> Vec<u8> {
    let slash: &[u8] = if directory.is_empty() { b"" } else { b"/" };
    [directory, slash, name.as_bytes()].concat()
}

/// The path of the directory that an entry is in.
pub(super) fn parent(path: &[u8]) -> &[u8] {
    path.iter().rposition(|byte| *byte == b'/').map_or(b"", |slash| &path[..slash])
}
