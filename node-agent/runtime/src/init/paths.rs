//! Resolves paths inside an untrusted root filesystem before `pivot_root`, without escaping it.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags, ResolveFlags, mkdirat, openat, openat2};
use rustix::io::Errno;

/// The type of file to create for a missing mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MountPointKind {
    Directory,
    File,
}

/// How symlinks in the container image are handled during path resolution.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SymlinkPolicy {
    /// Symlinks are followed, but can't lead out of the container's root filesystem.
    Followed,
    /// Symlinks are rejected. Used for mounts such as `/proc` and `/dev`, which must be at the
    /// exact path because applications trust their contents.
    Refused,
}

/// Opens `path`, an absolute container path, under `root` with `O_PATH`.
pub(super) fn open(root: BorrowedFd<'_>, path: &Path, links: SymlinkPolicy) -> io::Result<OwnedFd> {
    let inside = match links {
        SymlinkPolicy::Followed => ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
        SymlinkPolicy::Refused => ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS,
    };
    loop {
        match openat2(root, relative(path), OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), inside) {
            // Retry: the kernel could not rule out that a concurrent rename escaped the root
            // (openat2(2)).
            Err(Errno::AGAIN) => {}
            opened => return Ok(opened?),
        }
    }
}

/// Like [`open`], but creates missing parent directories, and the last component as `kind`.
pub(super) fn open_or_create(
    root: BorrowedFd<'_>,
    path: &Path,
    links: SymlinkPolicy,
    kind: MountPointKind,
) -> io::Result<OwnedFd> {
    match open(root, path, links) {
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => {}
        opened => return opened,
    }

    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::NotFound.into());
    };
    let parent = open_or_create(root, parent, links, MountPointKind::Directory)?;
    create(parent.as_fd(), name, kind)?;

    open(root, path, links)
}

/// Creates `name` in the already resolved directory `parent`, without following symlinks.
fn create(parent: BorrowedFd<'_>, name: &OsStr, kind: MountPointKind) -> io::Result<()> {
    match kind {
        MountPointKind::Directory => mkdirat(parent, name, Mode::from_raw_mode(0o755))?,
        MountPointKind::File => {
            let flags =
                OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            drop(openat(parent, name, flags, Mode::from_raw_mode(0o644))?);
        }
    }
    Ok(())
}

/// Maps an empty path to the root. Absolute paths need no change, because the kernel resolves them
/// inside the root.
fn relative(path: &Path) -> &Path {
    if path.as_os_str().is_empty() { Path::new("/") } else { path }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    fn root() -> (tempfile::TempDir, OwnedFd) {
        let dir = tempfile::tempdir().expect("a directory");
        let fd = fs::File::open(dir.path()).expect("open").into();
        (dir, fd)
    }

    #[test]
    fn creates_missing_paths_inside_root() {
        let (dir, fd) = root();
        open_or_create(
            fd.as_fd(),
            Path::new("/a/b/c"),
            SymlinkPolicy::Followed,
            MountPointKind::Directory,
        )
        .expect("made");

        open_or_create(fd.as_fd(), Path::new("/a/f"), SymlinkPolicy::Refused, MountPointKind::File)
            .expect("made");
        assert!(dir.path().join("a/b/c").is_dir() && dir.path().join("a/f").is_file());
    }

    #[test]
    fn symlinks_are_confined_or_rejected() {
        let (dir, fd) = root();
        fs::create_dir(dir.path().join("etc")).expect("mkdir");
        symlink("/etc", dir.path().join("absolute")).expect("link");
        symlink("../../../../etc", dir.path().join("upwards")).expect("link");

        for path in ["/absolute/made", "/upwards/made-too"] {
            open_or_create(
                fd.as_fd(),
                Path::new(path),
                SymlinkPolicy::Followed,
                MountPointKind::Directory,
            )
            .expect("inside");

            let refused = open_or_create(
                fd.as_fd(),
                Path::new(path),
                SymlinkPolicy::Refused,
                MountPointKind::Directory,
            );
            assert_eq!(refused.expect_err("refused").raw_os_error(), Some(libc::ELOOP));
        }

        assert!(dir.path().join("etc/made").is_dir() && dir.path().join("etc/made-too").is_dir());
    }

    #[test]
    fn does_not_create_through_dangling_symlink() {
        let (dir, fd) = root();
        symlink("/nowhere", dir.path().join("link")).expect("link");
        let refused = open_or_create(
            fd.as_fd(),
            Path::new("/link"),
            SymlinkPolicy::Followed,
            MountPointKind::File,
        );
        assert_eq!(refused.expect_err("refused").kind(), io::ErrorKind::AlreadyExists);
    }
}
