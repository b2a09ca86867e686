//! Confined access to the root directory of a transferred tree, and to the entries beneath it.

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

/// `openat2` flags that stay beneath the directory and follow no symlinks.
const RESOLVE_BENEATH: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// `openat2` flags for absolute paths, which treat the directory as `/` and follow no symlinks.
const RESOLVE_IN_ROOT: ResolveFlags =
    ResolveFlags::IN_ROOT.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

/// The open root directory of a transferred directory tree. Path lookups can't escape it.
#[derive(Debug)]
pub(super) struct TreeRoot {
    fd: OwnedFd,
    /// The file system's device number.
    pub(super) device: u64,
    /// Whether the directory tree is on a tmpfs.
    pub(super) tmpfs: bool,
}

impl TreeRoot {
    pub(super) fn open(path: &Path) -> Result<Self, Errno> {
        Self::of(open(path, directory(), Mode::empty())?)
    }

    /// Opens the tmpfs mounted at `path` in a container, if there is one. The container's processes can
    /// change their root (`container`) or plant symlinks at any time, so no symlink is followed and the
    /// result must be the root of a mount.
    pub(super) fn open_tmpfs(container: &Path, path: &Path) -> Result<Option<Self>, Errno> {
        let namespace = container.with_file_name("ns/mnt");
        let container = open(container, directory(), Mode::empty())?;
        let fd = openat2(&container, path, directory(), Mode::empty(), RESOLVE_IN_ROOT)?;
        let is_mount = statx(&fd, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?
            .stx_attributes
            .contains(StatxAttributes::MOUNT_ROOT);
        // If the mount can't be cloned, a scan rejects the tree when it finds a submount.
        let fd = clone_without_submounts(&fd, &namespace).unwrap_or(fd);
        Ok(Some(Self::of(fd)?).filter(|root| is_mount && root.tmpfs))
    }

    fn of(fd: OwnedFd) -> Result<Self, Errno> {
        let device = fstat(&fd)?.st_dev;
        let tmpfs = fstatfs(&fd)?.f_type == libc::TMPFS_MAGIC;
        Ok(Self { fd, device, tmpfs })
    }

    pub(super) fn fd(&self) -> &OwnedFd {
        &self.fd
    }

    pub(super) fn stat(&self) -> Result<Stat, Errno> {
        fstat(&self.fd)
    }

    /// Opens a directory in the transferred directory tree. An empty path opens its root.
    pub(super) fn directory(&self, path: &Path) -> Result<OwnedFd, Errno> {
        let here = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        openat2(&self.fd, here, directory(), Mode::empty(), RESOLVE_BENEATH)
    }
}

/// The most recently opened directory of a tree, which is kept because consecutive entries are usually siblings.
#[derive(Default)]
pub(super) struct ParentCache(Option<(Vec<u8>, OwnedFd)>);

impl ParentCache {
    /// Opens the parent directory of `path`.
    pub(super) fn open(&mut self, root: &TreeRoot, path: &[u8]) -> Result<&OwnedFd, Errno> {
        let wanted = parent(path);
        let open = match self.0.take() {
            Some(open) if open.0 == wanted => open,
            _other => (wanted.to_vec(), root.directory(Path::new(OsStr::from_bytes(wanted)))?),
        };
        Ok(&self.0.insert(open).1)
    }
}

/// Opens a non-recursive clone of a mount. The clone omits submounts, such as secrets in `/run`, and shows
/// the mount points beneath them, which the migration's target node needs. Only a thread in the mount's
/// namespace may clone it (open_tree(2)).
fn clone_without_submounts(mount: &OwnedFd, namespace: &Path) -> Option<OwnedFd> {
    let namespace = std::fs::File::open(namespace).ok()?;
    let copy = || {
        unshare(CloneFlags::CLONE_FS).and_then(|()| setns(namespace, CloneFlags::CLONE_NEWNS)).ok()?;
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH;
        openat2(open_tree(mount, "", flags).ok()?, ".", directory(), Mode::empty(), RESOLVE_BENEATH).ok()
    };
    std::thread::scope(|scope| scope.spawn(copy).join().ok()?)
}

fn directory() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC
}

/// Lists the names in a directory lazily, because there may be more than fit in memory.
pub(super) fn names(
    directory: &OwnedFd,
) -> Result<impl Iterator<Item = Result<CString, Errno>> + use<>, Errno> {
    let names = Dir::read_from(directory)?.map(|entry| entry.map(|entry| entry.file_name().to_owned()));
    Ok(names.filter(|name| !matches!(name.as_deref().map(CStr::to_bytes), Ok(b"." | b".."))))
}

/// Joins a directory path and an entry name.
pub(super) fn joined(directory: &[u8], name: &OsStr) -> Vec<u8> {
    let slash: &[u8] = if directory.is_empty() { b"" } else { b"/" };
    [directory, slash, name.as_bytes()].concat()
}

/// Returns the parent directory of `path`, which is empty for top-level entries.
pub(super) fn parent(path: &[u8]) -> &[u8] {
    path.iter().rposition(|byte| *byte == b'/').map_or(b"", |slash| &path[..slash])
}
