//! Confined access to the root directory of a transferred tree, and to the entries beneath it.

use std::ffi::{CStr, CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, Stat, fstat, fstatfs, open, openat2};
use rustix::io::Errno;

/// `openat2` flags that stay beneath the directory and follow no symlinks.
const RESOLVE_BENEATH: ResolveFlags =
    ResolveFlags::BENEATH.union(ResolveFlags::NO_SYMLINKS).union(ResolveFlags::NO_MAGICLINKS);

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
        let fd = open(path, directory(), Mode::empty())?;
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

/// The most recently opened directory of a tree, which is kept because consecutive entries are
/// usually siblings.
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

fn directory() -> OFlags {
    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC
}

/// Lists the names in a directory lazily, because there may be more than fit in memory.
pub(super) fn names(
    directory: &OwnedFd,
) -> Result<impl Iterator<Item = Result<CString, Errno>> + use<>, Errno> {
    let names =
        Dir::read_from(directory)?.map(|entry| entry.map(|entry| entry.file_name().to_owned()));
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
