//! Removes container-written directory trees of any depth.
//!
//! A container can nest directories deeply enough to exhaust the stack or the descriptor limit. The
//! traversal is therefore iterative and keeps only the deepest directories open, reopening their
//! ancestors through `..`.

use std::collections::VecDeque;
use std::ffi::{CStr, CString};
use std::io;
use std::mem;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, fstat, open, openat, openat2, unlinkat,
};
use rustix::io::Errno;
use rustix::path::Arg;

/// Maximum number of directories held open. A reopened directory is read again from the start, so a
/// low value is slower. This is deeper than ordinary trees, and far below the limit on descriptors.
const OPEN_DIRS_MAX: usize = 32;

const DIRECTORY: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Recursively removes a directory without crossing mount points. Does nothing if the directory
/// does not exist.
///
/// # Errors
/// Fails if `path` is not a directory or an entry cannot be removed. The call can be retried.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    match open(path, DIRECTORY, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(()),
        top => remove_contents(Level::new(top?)?)?,
    }
    Ok(remove(CWD, path, AtFlags::REMOVEDIR)?)
}

/// Removes the contents of a directory.
fn remove_contents(top: Level) -> Result<(), Errno> {
    let mut level = top;
    // Ancestors of the current directory. Only the nearest ones stay open.
    let mut open = VecDeque::new();
    let mut closed = Vec::new();
    loop {
        if let Some(below) = level.remove_until_subdirectory()? {
            open.push_back(mem::replace(&mut level, below));
            if open.len() == OPEN_DIRS_MAX {
                closed.extend(open.pop_front().map(|level| level.identity));
            }
        } else if let Some(above) = open.pop_back() {
            level = above;
        } else if let Some(identity) = closed.pop() {
            level = level.parent(identity)?;
        } else {
            return Ok(());
        }
    }
}

/// A directory that is being emptied.
struct Level {
    entries: Dir,
    /// The directory's device and inode numbers.
    identity: (u64, u64),
    /// The subdirectory currently being emptied.
    child: Option<CString>,
}

impl Level {
    fn new(directory: OwnedFd) -> Result<Self, Errno> {
        let stat = fstat(&directory)?;
        Ok(Self {
            entries: Dir::new(directory)?,
            identity: (stat.st_dev, stat.st_ino),
            child: None,
        })
    }

    /// Removes this directory's entries until it reaches a non-empty subdirectory, which it opens
    /// and returns. The caller empties that one and calls again. Returns `None` once this directory
    /// is empty.
    fn remove_until_subdirectory(&mut self) -> Result<Option<Self>, Errno> {
        if let Some(emptied) = self.child.take() {
            remove(self.entries.fd()?, &emptied, AtFlags::REMOVEDIR)?;
        }

        while let Some(entry) = self.entries.read() {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }

            let is_removed = self.remove_entry(name, entry.file_type())?;
            if is_removed {
                continue;
            }

            let stay_inside =
                ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
            let subdirectory =
                openat2(self.entries.fd()?, name, DIRECTORY, Mode::empty(), stay_inside)?;
            self.child = Some(name.to_owned());

            return Self::new(subdirectory).map(Some);
        }

        Ok(None)
    }

    /// Removes a directory entry. Returns `false` if it is a non-empty directory.
    fn remove_entry(&self, name: &CStr, kind: FileType) -> Result<bool, Errno> {
        let directory = self.entries.fd()?;
        // Some filesystems don't report entry types, so this may still be a directory.
        if kind != FileType::Directory {
            match remove(directory, name, AtFlags::empty()) {
                Err(Errno::ISDIR) => {}
                removed => return removed.map(|()| true),
            }
        }

        match remove(directory, name, AtFlags::REMOVEDIR) {
            // rmdir(2) allows either error for a non-empty directory.
            Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
            removed => removed.map(|()| true),
        }
    }

    /// Reopens the parent directory and verifies its `identity`, so that no other directory is
    /// emptied.
    fn parent(&self, identity: (u64, u64)) -> Result<Self, Errno> {
        let parent =
            Self::new(openat(self.entries.fd()?.as_fd(), "..", DIRECTORY, Mode::empty())?)?;
        // A mismatch means that the directory was moved.
        if parent.identity == identity { Ok(parent) } else { Err(Errno::STALE) }
    }
}

/// Unlinks `name`, ignoring `ENOENT`.
fn remove(directory: impl AsFd, name: impl Arg, flags: AtFlags) -> Result<(), Errno> {
    match unlinkat(directory, name, flags) {
        Err(Errno::NOENT) => Ok(()),
        removed => removed,
    }
}
