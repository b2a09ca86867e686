//! Finds the inodes of a tmpfs that the target must create before a round can use them.
//!
//! Files keep their inode numbers on the target. But a tmpfs assigns numbers in ascending order and
//! never reuses one ([`crate::inodes`]), so the target can't go back to a number that it skipped.
//! Each round of the transfer must therefore announce, or *reserve*, every file up to the round's
//! highest inode number. A scan of a running container misses files that are being created or
//! renamed. So the round's own scan sets the highest number, and further scans in this module look
//! for the files below it.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{FileType, Mode, OFlags, fstat, openat, readlinkat};
use rustix::io::Errno;

use crate::error::TreeSendError;
use crate::record::{Entry, EntryKind, path_of};
use crate::root::{TreeRoot, joined, names};
use crate::scan::entry_from_stat;
use crate::stamp::ctime_of;
use crate::tree::PathUsage;

/// How often a running container's tmpfs is scanned at most, while each scan sees it change. Enough
/// to hit a quiet moment, but a tmpfs that always changes gets all of them.
const SCANS_MAX: usize = 8;

/// The inodes that the target has created.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    inodes: HashSet<u64>,
    pub(super) highest_reserved: u64,
}

impl Reservations {
    pub(super) fn contains(&self, inode: u64) -> bool {
        self.inodes.contains(&inode)
    }

    /// Returns the files whose inode numbers are above all reserved so far and at most `highest`,
    /// in ascending order, and records them as reserved. `is_live` says that the container is
    /// running, so that the tree may change during a scan.
    pub(super) fn reserve_up_to(
        &mut self,
        root: &TreeRoot,
        highest: u64,
        is_live: bool,
    ) -> Result<Vec<Entry>, TreeSendError> {
        if highest <= self.highest_reserved {
            return Ok(Vec::new());
        }

        let mut search =
            Search { after: self.highest_reserved, up_to: highest, found: BTreeMap::new() };
        // Repeat until two scans in a row see the same change times on all directories, so that no
        // file was missed while being renamed. A frozen container needs only one scan.
        let mut previous_ctimes = None;
        for _ in 0..SCANS_MAX {
            let ctimes = search.scan(root)?;
            if !is_live || previous_ctimes.as_ref() == Some(&ctimes) {
                break;
            }
            previous_ctimes = Some(ctimes);
        }

        if let Some((highest_found, _)) = search.found.last_key_value() {
            self.highest_reserved = *highest_found;
        }
        self.inodes.extend(search.found.keys());
        Ok(search.found.into_values().collect())
    }
}

struct Search {
    after: u64,
    up_to: u64,
    found: BTreeMap<u64, Entry>,
}

impl Search {
    /// Scans the tree, adding the files with numbers in the searched range to `self.found`, and
    /// returns each directory's change time (ctime). Files that vanish or can't be read are left to
    /// the round, which reports them once the container is frozen.
    fn scan(&mut self, root: &TreeRoot) -> Result<Vec<(i64, u64)>, TreeSendError> {
        let mut directory_ctimes = Vec::new();
        let mut usage = PathUsage::default();
        let mut pending = vec![Vec::new()];

        while let Some(parent) = pending.pop() {
            let Ok(directory) = root.directory(&path_of(&parent)) else { continue };
            for name in names(&directory).into_iter().flatten().map_while(Result::ok) {
                let name = OsStr::from_bytes(name.as_bytes());
                let path = joined(&parent, name);
                if !usage.has_capacity(&path) {
                    return Err(TreeSendError::TooMany);
                }
                usage.add(&path);

                let kind = self.add_if_in_range(&directory, name, &path);
                if kind == Ok(FileType::Directory) {
                    pending.push(path);
                }
            }

            if let Ok(stat) = fstat(&directory) {
                directory_ctimes.push(ctime_of(&stat));
            }
        }

        Ok(directory_ctimes)
    }

    /// Adds a file to `self.found` if its number is in the searched range, and returns its type.
    fn add_if_in_range(
        &mut self,
        directory: &OwnedFd,
        name: &OsStr,
        path: &[u8],
    ) -> Result<FileType, Errno> {
        // Read the inode number and a symlink's target through one descriptor. Two lookups by name
        // could find different files, if the container replaces the file in between.
        let file = openat(
            directory,
            name,
            OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let stat = fstat(&file)?;

        if self.after < stat.st_ino && stat.st_ino <= self.up_to {
            let mut entry = Entry { inode: stat.st_ino, ..entry_from_stat(path, &stat) };
            if entry.kind() == EntryKind::Symlink {
                entry.target = readlinkat(&file, "", Vec::new())?.into_bytes();
            }
            self.found.insert(stat.st_ino, entry);
        }

        Ok(FileType::from_raw_mode(stat.st_mode))
    }
}
