//! What differs between Linux and macOS, where `clusterctl cp` packs and unpacks the user's files.

#[cfg(target_os = "linux")]
pub(crate) use linux::{SEARCH_ONLY, is_procfs_or_sysfs, open_without_magic_links};
#[cfg(not(target_os = "linux"))]
pub(crate) use other::{SEARCH_ONLY, is_procfs_or_sysfs, open_without_magic_links};

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::File;
    use std::os::fd::{BorrowedFd, OwnedFd};
    use std::path::Path;

    use rustix::fs::{Mode, OFlags, ResolveFlags, fstatfs, openat2};
    use rustix::io::Errno;

    /// Opens a directory only to resolve names in it.
    pub(crate) const SEARCH_ONLY: OFlags = OFlags::PATH;

    /// Opens a path without following magic links such as `/proc/1/root`, which may lead into
    /// another container of the task.
    pub(crate) fn open_without_magic_links(
        parent: BorrowedFd<'_>,
        path: &Path,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        openat2(parent, path, flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS)
    }

    pub(crate) fn is_procfs_or_sysfs(file: &File) -> bool {
        // `PROC_SUPER_MAGIC` and `SYSFS_MAGIC` of statfs(2).
        fstatfs(file).is_ok_and(|system| matches!(system.f_type, 0x9fa0 | 0x6265_6572))
    }
}

/// Other systems have no procfs, and so no magic links.
#[cfg(not(target_os = "linux"))]
mod other {
    use std::fs::File;
    use std::os::fd::{BorrowedFd, OwnedFd};
    use std::path::Path;

    use rustix::fs::{Mode, OFlags, openat};
    use rustix::io::Errno;

    pub(crate) const SEARCH_ONLY: OFlags = OFlags::RDONLY;

    pub(crate) fn open_without_magic_links(
        parent: BorrowedFd<'_>,
        path: &Path,
        flags: OFlags,
    ) -> Result<OwnedFd, Errno> {
        openat(parent, path, flags, Mode::empty())
    }

    pub(crate) fn is_procfs_or_sysfs(_file: &File) -> bool {
        false
    }
}
