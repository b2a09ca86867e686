//! Checks that a path in the images leads to a file of the container.
//!
//! CRIU opens, makes and removes files by their paths, and follows symbolic links. An absolute link then starts at CRIU's own root,
//! and the links in `/proc` lead to CRIU's descriptors and to other processes. The paths of a real dump come from the kernel, which
//! names a file without any link. Only the path of a deleted file can lead through a link, which the task has made later.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Mode, OFlags, ResolveFlags, openat2, readlinkat, statat};
use rustix::io::Errno;

use super::images::failed;
use super::{GuardError, require};

/// CRIU gives this ending for a moment to whatever is in the way of a deleted Unix socket. That may be a link.
const PARKED: &[u8] = b".criu-sk-ghost";

/// How many links the kernel follows in one path.
const LINKS_MAX: usize = 40;

/// The container's mounts. A mount comes before those below it.
#[derive(Default)]
pub(super) struct Tree(Vec<Mounted>);

pub(super) struct Mounted {
    /// The mount's number in the images.
    pub(super) id: u32,
    pub(super) point: PathBuf,
    pub(super) content: Content,
}

pub(super) enum Content {
    /// The files are there already, below this root.
    Files(OwnedFd),
    /// The kernel will make the files.
    Kernel,
}

/// Whether CRIU would follow a link at the end of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    Followed,
    NotFollowed,
}

impl Tree {
    /// Adds a mount. It must be on top of all others: a mask that is mounted underneath `/proc` hides nothing.
    pub(super) fn mount(&mut self, mount: Mounted, parent: u32) -> Result<(), GuardError> {
        let point = &mount.point;
        let is_on_top = point.as_os_str() == "/" || self.check(point, End::Followed)?.id == parent;
        let is_unique = self.0.iter().all(|other| other.id != mount.id);
        require!(is_on_top && is_unique, "the mount at {point:?} has no proper place in the tree of mounts");
        self.0.push(mount);
        Ok(())
    }

    /// Checks a path, and returns the mount that it is on. The file need not exist.
    pub(super) fn check(&self, path: &Path, end: End) -> Result<&Mounted, GuardError> {
        let bytes = path.as_os_str().as_bytes();
        let found = self.0.iter().rev().find_map(|mount| Some((mount, below(bytes, &mount.point)?)));
        let Some((mount, rest)) = found.filter(|_| is_plain(bytes)) else {
            return Err(GuardError::Forbidden(format!("{path:?} is no plain path in the container")));
        };
        let has_link = match &mount.content {
            Content::Files(root) => has_link(root, rest, end).map_err(failed(path))?,
            Content::Kernel => has_link_of_process(rest),
        };
        require!(!has_link, "the container uses {path:?}, and that path now leads through a symbolic link");
        // The kernel asks who may use these only when they are opened, and CRIU opens them with all capabilities. The process may
        // have become root since.
        let shows_memory = matches!(mount.content, Content::Kernel)
            && ["mem", "environ"].iter().any(|name| path.ends_with(name));
        require!(
            !shows_memory,
            "the container has {path:?} open, and would get it back with the rights of root"
        );
        Ok(mount)
    }

    /// Checks the name of a Unix socket. CRIU removes what has that name and binds it, as the container's `root`. The program chose
    /// the name, so it may have links, as `/var/run` is one. But a user's link must lead to a directory of that user.
    pub(super) fn check_socket(&self, path: &Path, root: u32) -> Result<(), GuardError> {
        let names = |path: &Path| path.iter().rev().map(OsStr::to_owned).collect::<Vec<OsString>>();
        let (mut left, mut dir, mut linkers) =
            (names(path.parent().unwrap_or(path)), PathBuf::new(), Vec::new());
        while let Some(name) = left.pop() {
            match name.as_bytes() {
                b"." => {}
                b".." => _ = dir.pop(),
                _ => dir.push(name),
            }
            if let Some((owner, Some(target))) = self.owner_and_target(&dir)? {
                require!(linkers.len() < LINKS_MAX, "the socket {path:?} is behind too many links");
                linkers.push(owner);
                dir.pop();
                left.extend(names(&target));
            }
        }
        let owner = self.owner_and_target(&dir)?.map(|found| found.0);
        let is_theirs = linkers.into_iter().all(|linker| linker == root || Some(linker) == owner);
        require!(
            is_theirs,
            "a user's symbolic link leads the socket {path:?} to {dir:?}, which isn't that user's"
        );
        Ok(())
    }

    /// The owner of a file that is there already, and where it leads if it is a link.
    fn owner_and_target(&self, path: &Path) -> Result<Option<(u32, Option<PathBuf>)>, GuardError> {
        let mount = self.check(path, End::NotFollowed)?;
        let Content::Files(root) = &mount.content else { return Ok(None) };
        let rest = below(path.as_os_str().as_bytes(), &mount.point).unwrap_or_default();
        let target =
            readlinkat(root, rest, []).ok().map(|target| OsStr::from_bytes(target.as_bytes()).into());
        Ok(statat(root, rest, AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH)
            .ok()
            .map(|stat| (stat.st_uid, target)))
    }
}

/// The rest of a plain path below a mount point.
fn below<'p>(path: &'p [u8], point: &Path) -> Option<&'p [u8]> {
    let point = point.as_os_str().as_bytes();
    let rest = path.strip_prefix(point)?;
    if rest.is_empty() || point == b"/" { Some(rest) } else { rest.strip_prefix(b"/") }
}

fn is_plain(path: &[u8]) -> bool {
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.ends_with(PARKED);
    path == b"/" || path.strip_prefix(b"/").is_some_and(|rest| rest.split(|byte| *byte == b'/').all(is_name))
}

fn has_link(root: &OwnedFd, path: &[u8], end: End) -> Result<bool, Errno> {
    let last = if end == End::Followed { OFlags::empty() } else { OFlags::NOFOLLOW };
    match openat2(root, path, OFlags::PATH | OFlags::CLOEXEC | last, Mode::empty(), ResolveFlags::NO_SYMLINKS)
    {
        Ok(_) | Err(Errno::NOENT | Errno::NOTDIR) => Ok(false),
        Err(Errno::LOOP) => Ok(true),
        Err(errno) => Err(errno),
    }
}

/// Whether a path within `/proc` has one of the links that lead to what a process uses (symlink(7), "Magic links").
fn has_link_of_process(path: &[u8]) -> bool {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    let is_process = names[0].ends_with(b"self") || names[0].iter().all(u8::is_ascii_digit);
    let is_link =
        |pair: &[&[u8]]| matches!(pair, [b"fd" | b"map_files" | b"ns", _] | [_, b"root" | b"cwd" | b"exe"]);
    is_process && names.windows(2).any(is_link)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_without_links_pass() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/tmp", dir.path().join("process")).unwrap();
        let content = Content::Files(std::fs::File::open(dir.path()).unwrap().into());
        let mut tree = Tree::default();
        tree.mount(Mounted { id: 1, point: "/".into(), content }, 0).unwrap();
        tree.mount(Mounted { id: 2, point: "/proc".into(), content: Content::Kernel }, 1).unwrap();
        let passes = |path: &str| tree.check(path.as_ref(), End::Followed).is_ok();
        for good in ["/", "/gone/x", "/proc", "/proc/1/fd", "/proc/1/task/1/stat", "/root"] {
            assert!(passes(good), "{good}");
        }
        let links =
            ["/process", "/process/x", "/proc/self/fd/9", "/proc/1/task/1/root/etc", "/proc/1/ns/pid"];
        for bad in
            ["", "x/etc", "//etc", "/a/../..", "/./proc/1/cwd", "/a.criu-sk-ghost/b"].iter().chain(&links)
        {
            assert!(!passes(bad), "{bad}");
        }
        assert!(tree.check("/process".as_ref(), End::NotFollowed).is_ok());
    }
}
