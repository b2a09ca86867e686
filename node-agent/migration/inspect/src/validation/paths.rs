//! Validates that a path in the CRIU images resolves to a file inside the container.
//!
//! CRIU opens, creates and removes files by path and follows symlinks. An absolute symlink resolves
//! against CRIU's own root, and the magic links in `/proc` lead to CRIU's descriptors and to other
//! processes. Paths in a genuine dump come from the kernel and contain no symlinks. Only the path
//! of a deleted file can pass through a symlink, one that the task created later.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, openat2, readlinkat, statat};
use rustix::io::Errno;

use super::{ImageValidationError, failed, require};

/// Suffix with which CRIU temporarily renames a file that occupies the path of a deleted Unix
/// socket. That file may be a symlink.
const GHOST_SOCKET_SUFFIX: &[u8] = b".criu-sk-ghost";

/// Maximum number of symlinks that the kernel follows when resolving a path.
const SYMLINKS_MAX: usize = 40;

/// The container's mounts, with parents before their submounts.
#[derive(Default)]
pub(super) struct MountTree(Vec<MountEntry>);

pub(super) struct MountEntry {
    /// The mount ID in the CRIU images.
    pub(super) id: u32,
    pub(super) point: PathBuf,
    pub(super) content: MountContent,
}

pub(super) enum MountContent {
    /// The mount's files already exist on the host, under this root directory.
    Files(OwnedFd),
    /// The kernel generates the mount's files, as for `/proc`.
    Kernel,
}

/// Whether CRIU follows a symlink in the last component of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FinalSymlink {
    Followed,
    NotFollowed,
}

struct ExistingFile {
    owner_uid: u32,
    symlink_target: Option<PathBuf>,
}

impl MountTree {
    /// Adds a mount to the container's mount tree. It must sit on top of whatever is mounted at its
    /// path, because a masking mount that is itself covered by `/proc` would hide nothing.
    pub(super) fn mount(
        &mut self,
        mount: MountEntry,
        parent: u32,
    ) -> Result<(), ImageValidationError> {
        let point = &mount.point;
        let is_on_top = point.as_os_str() == "/"
            || self.check_path(point, FinalSymlink::Followed)?.id == parent;
        let is_unique = self.0.iter().all(|other| other.id != mount.id);
        require!(
            is_on_top && is_unique,
            "the mount at {point:?} has the wrong parent or a duplicate ID"
        );
        self.0.push(mount);
        Ok(())
    }

    /// Validates that a path from the CRIU images stays inside the container, and returns the mount
    /// that contains it. The file need not exist.
    pub(super) fn check_path(
        &self,
        path: &Path,
        final_symlink: FinalSymlink,
    ) -> Result<&MountEntry, ImageValidationError> {
        let bytes = path.as_os_str().as_bytes();
        // Submounts come after their parents, so the last match is the innermost mount.
        let innermost = self
            .0
            .iter()
            .rev()
            .find_map(|mount| Some((mount, strip_mount_point(bytes, &mount.point)?)));
        let (mount, path_in_mount) = match innermost {
            Some(found) if is_normalized(bytes) => found,
            _ => {
                return Err(ImageValidationError::Forbidden(format!(
                    "{path:?} is not a normalized absolute path in the container"
                )));
            }
        };

        let has_link = match &mount.content {
            MountContent::Files(root) => {
                has_symlink(root, path_in_mount, final_symlink).map_err(failed(path))?
            }
            MountContent::Kernel => has_magic_link(path_in_mount),
        };
        require!(!has_link, "the container uses {path:?}, which now resolves through a symlink");

        // Refuse `/proc/PID/mem` and `/proc/PID/environ`. The kernel checks access to them only at
        // open, and CRIU opens them with all capabilities. The process that they expose may have
        // become root since the original open, so a restore could grant access to root's memory.
        let shows_memory = matches!(mount.content, MountContent::Kernel)
            && ["mem", "environ"].iter().any(|name| path.ends_with(name));
        require!(
            !shows_memory,
            "the container has {path:?} open, which a restore would reopen with root privileges"
        );

        Ok(mount)
    }

    /// Validates the path of a Unix socket, which CRIU unlinks and binds as the container's root
    /// user, whose host ID is `root_uid`. The application chose the path, so it may contain
    /// symlinks such as `/var/run`. But a non-root user's symlink must lead to a directory owned by
    /// that user.
    pub(super) fn check_socket(
        &self,
        path: &Path,
        root_uid: u32,
    ) -> Result<(), ImageValidationError> {
        let (dir, symlink_owners) = self.resolve_socket_dir(path)?;
        let dir_owner = self.stat(&dir)?.map(|file| file.owner_uid);
        let is_allowed = symlink_owners
            .into_iter()
            .all(|symlink_owner| symlink_owner == root_uid || Some(symlink_owner) == dir_owner);
        require!(
            is_allowed,
            "a non-root user's symlink redirects socket {path:?} to {dir:?}, which that user does \
             not own"
        );

        Ok(())
    }

    /// Resolves the directory of the socket at `path` one component at a time, as the kernel would.
    /// Returns that directory, and the owner of each symlink on the way.
    fn resolve_socket_dir(&self, path: &Path) -> Result<(PathBuf, Vec<u32>), ImageValidationError> {
        let reversed_components =
            |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();

        let mut remaining = reversed_components(path.parent().unwrap_or(path));
        let mut dir = PathBuf::new();
        let mut symlink_owners = Vec::new();
        while let Some(name) = remaining.pop() {
            match name.as_bytes() {
                b"." => {}
                b".." => _ = dir.pop(),
                _ => dir.push(name),
            }

            if let Some(ExistingFile { owner_uid, symlink_target: Some(target) }) =
                self.stat(&dir)?
            {
                require!(
                    symlink_owners.len() < SYMLINKS_MAX,
                    "too many levels of symlinks in socket path {path:?}"
                );
                symlink_owners.push(owner_uid);
                // Continue with the symlink's target in place of its name.
                dir.pop();
                remaining.extend(reversed_components(&target));
            }
        }

        Ok((dir, symlink_owners))
    }

    /// Validates `path` and looks it up, without following a final symlink. Returns `None` if it
    /// doesn't exist, or is on a kernel file system.
    fn stat(&self, path: &Path) -> Result<Option<ExistingFile>, ImageValidationError> {
        let mount = self.check_path(path, FinalSymlink::NotFollowed)?;
        let MountContent::Files(root) = &mount.content else { return Ok(None) };
        let rest = strip_mount_point(path.as_os_str().as_bytes(), &mount.point).unwrap_or_default();
        let symlink_target = readlinkat(root, rest, [])
            .ok()
            .map(|target| OsStr::from_bytes(target.as_bytes()).into());
        Ok(statat(root, rest, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH)
            .ok()
            .map(|stat| ExistingFile { owner_uid: stat.st_uid, symlink_target }))
    }
}

/// Returns a normalized `path` relative to the mount point `point`, if it is under it.
fn strip_mount_point<'p>(path: &'p [u8], point: &Path) -> Option<&'p [u8]> {
    let point = point.as_os_str().as_bytes();
    let rest = path.strip_prefix(point)?;
    if rest.is_empty() || point == b"/" { Some(rest) } else { rest.strip_prefix(b"/") }
}

fn is_normalized(path: &[u8]) -> bool {
    let is_name =
        |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.ends_with(GHOST_SOCKET_SUFFIX);
    path == b"/"
        || path.strip_prefix(b"/").is_some_and(|rest| rest.split(|byte| *byte == b'/').all(is_name))
}

fn has_symlink(root: &OwnedFd, path: &[u8], final_symlink: FinalSymlink) -> Result<bool, Errno> {
    let last =
        if final_symlink == FinalSymlink::Followed { OFlags::empty() } else { OFlags::NOFOLLOW };
    match openat2(
        root,
        path,
        OFlags::PATH | OFlags::CLOEXEC | last,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    ) {
        Ok(_) | Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
        Err(Errno::LOOP) => Ok(true),
        Err(errno) => Err(errno),
    }
}

/// Returns whether a path within `/proc` contains a magic link, such as `PID/fd/N` or `PID/root`
/// (symlink(7)).
fn has_magic_link(path: &[u8]) -> bool {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    let is_process = names[0].ends_with(b"self") || names[0].iter().all(u8::is_ascii_digit);
    let is_link = |pair: &[&[u8]]| {
        matches!(pair, [b"fd" | b"map_files" | b"ns", _] | [_, b"root" | b"cwd" | b"exe"])
    };
    is_process && names.windows(2).any(is_link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_paths_with_symlinks() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/tmp", dir.path().join("process")).unwrap();
        let content = MountContent::Files(std::fs::File::open(dir.path()).unwrap().into());
        let mut tree = MountTree::default();
        tree.mount(MountEntry { id: 1, point: "/".into(), content }, 0).unwrap();
        tree.mount(MountEntry { id: 2, point: "/proc".into(), content: MountContent::Kernel }, 1)
            .unwrap();

        let passes = |path: &str| tree.check_path(path.as_ref(), FinalSymlink::Followed).is_ok();
        for good in ["/", "/gone/x", "/proc", "/proc/1/fd", "/proc/1/task/1/stat", "/root"] {
            assert!(passes(good), "{good}");
        }

        let links = [
            "/process",
            "/process/x",
            "/proc/self/fd/9",
            "/proc/1/task/1/root/etc",
            "/proc/1/ns/pid",
        ];

        for bad in ["", "x/etc", "//etc", "/a/../..", "/./proc/1/cwd", "/a.criu-sk-ghost/b"]
            .iter()
            .chain(&links)
        {
            assert!(!passes(bad), "{bad}");
        }

        assert!(tree.check_path("/process".as_ref(), FinalSymlink::NotFollowed).is_ok());
    }
}
