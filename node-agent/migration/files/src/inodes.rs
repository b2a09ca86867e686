//! Gives received files the inode numbers that they have on the source.
//!
//! - ext4 lets root choose the next number, and reuses those of deleted files.
//! - A tmpfs counts upward, and never reuses a number. The receiver skips numbers by creating
//!   unnamed files. It keeps each inode in a *staging directory* while the file has no path: from
//!   its `Reserve` record until its entry, and after its removal, which may be half of a rename.
//!
//! Nothing else may create files there meanwhile. Every number is checked.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::hash::{BuildHasher, RandomState};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use dray_linux::inodes::{FIRST_CONTAINER_INODE, InodeGoal, LOWEST_INODE, create_unnamed};
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, RenameFlags, fstat, mkdirat, openat, renameat_with, statat,
};
use rustix::io::Errno;

use crate::create::{create_node, remove_node, set_times};
use crate::error::{TreeApplyError, failed, invalid_stream};
use crate::record::{Entry, path_of};
use crate::root::{TreeRoot, names};
use crate::scan::{entry_from_stat, kind_of};

/// The highest inode number that a tmpfs is counted up to. A number takes 2 to 8 µs. So counting
/// takes at most about half a minute.
pub const TMPFS_INODE_MAX: u64 = 4 << 20;

/// The kernel's memory for an inode of a tmpfs.
const TMPFS_INODE_BYTES: u64 = 1 << 10;

/// The name is random, so that no received file has it.
static STAGING_DIR: LazyLock<String> =
    LazyLock::new(|| format!(".dray-{:x}", RandomState::new().hash_one(0)));

/// How often, and at which interval, ext4 is asked for a number. It frees a deleted file's only
/// after writeback, or a child process between fork and exec, has let go of the file. Together,
/// they wait for a second.
const GOAL_ATTEMPTS: usize = 100;
/// Short, because a fork's exec takes only milliseconds, and the task may be frozen.
const GOAL_RETRY_DELAY: Duration = Duration::from_millis(10);

/// How the receiver creates and removes inodes.
#[derive(Debug)]
pub(super) enum Numbering {
    /// The file system chooses the numbers.
    Any,
    Ext4(InodeGoal),
    /// On ext4, with numbers by path instead of the sender's.
    Listed(InodeGoal, BTreeMap<Vec<u8>, u64>),
    Tmpfs {
        staging: OwnedFd,
        /// The last number that the tmpfs has given out.
        highest: u64,
        /// The memory that the reserved inodes take.
        reserved_bytes: u64,
    },
}

impl Numbering {
    /// Prepares to choose the numbers in a new ext4 or tmpfs.
    pub(super) fn chosen(root: &TreeRoot) -> Result<Self, TreeApplyError> {
        if !root.tmpfs {
            return InodeGoal::open(root.device).map(Self::Ext4).map_err(TreeApplyError::InodeGoal);
        }

        let failed = |cause| failed("create", STAGING_DIR.as_bytes(), cause);
        mkdirat(root.fd(), &*STAGING_DIR, Mode::RWXU).map_err(failed)?;
        let staging = root.directory(Path::new(&*STAGING_DIR)).map_err(failed)?;
        let highest = fstat(&staging).map_err(failed)?.st_ino;
        Ok(Self::Tmpfs { staging, highest, reserved_bytes: 0 })
    }

    /// Creates an inode with the entry's number in the staging directory of a tmpfs, where it waits
    /// under that number as its name until [`Self::create`] moves it into place.
    pub(super) fn reserve(&mut self, entry: &Entry, max_bytes: u64) -> Result<(), TreeApplyError> {
        let Self::Tmpfs { staging, highest, reserved_bytes } = self else {
            return invalid_stream("unexpected reservation of an inode");
        };
        // A tmpfs can't go back to a number, and counting up to a huge one would take too long.
        if entry.inode <= *highest || entry.inode > TMPFS_INODE_MAX {
            return Err(inode_unavailable(entry));
        }

        // Each inode takes kernel memory, as does a symlink's target, so limit how much the sender
        // can have reserved.
        *reserved_bytes += TMPFS_INODE_BYTES + entry.target.len() as u64;
        if *reserved_bytes > max_bytes {
            return Err(TreeApplyError::TooLarge { max_bytes });
        }

        // Use up the numbers in between, so that the next new inode gets the wanted one.
        for _ in *highest + 1..entry.inode {
            create_unnamed(&*staging)
                .map_err(|cause| failed("skip to the inode number of", &entry.path, cause))?;
        }

        *highest = entry.inode;
        create_node(staging, entry.inode.to_string().as_ref(), entry)
    }

    /// Creates the empty file, directory or other node that `entry` describes.
    pub(super) fn create(
        &self,
        parent: &OwnedFd,
        name: &OsStr,
        entry: &Entry,
    ) -> Result<(), TreeApplyError> {
        match self {
            Self::Any => create_node(parent, name, entry),
            // The lowest numbers are set aside for the files that overlayfs and a migration need.
            Self::Ext4(_) if entry.inode < FIRST_CONTAINER_INODE => Err(inode_unavailable(entry)),
            Self::Ext4(goal) => create_at_goal(goal, parent, name, entry),
            // The number comes from a list by path, instead of from the entry. A path that the list
            // lacks has no number, which the error shows as 0.
            Self::Listed(goal, inodes) => {
                let Some(&inode) = inodes.get(&entry.path) else {
                    return Err(TreeApplyError::Inode { path: path_of(&entry.path), inode: 0 });
                };
                create_at_goal(goal, parent, name, &Entry { inode, ..entry.clone() })
            }
            Self::Tmpfs { staging, .. } => {
                // `reserve` has already created the inode, named after its number.
                let renamed = renameat_with(
                    staging,
                    entry.inode.to_string(),
                    parent,
                    name,
                    RenameFlags::NOREPLACE,
                );

                if renamed.is_ok() && has_number_and_kind(parent, name, entry) {
                    Ok(())
                } else {
                    Err(inode_unavailable(entry))
                }
            }
        }
    }

    /// Removes the last path of a file, or an empty directory. A tmpfs never reuses an inode
    /// number, so there the inode is emptied and moved to the staging directory instead.
    pub(super) fn remove_keeping_inode_number(
        &self,
        parent: &OwnedFd,
        name: &OsStr,
    ) -> Result<(), Errno> {
        let Self::Tmpfs { staging, .. } = self else { return remove_node(parent, name) };
        let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let open =
            |flags| openat(parent, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty());

        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind.is_file() {
            open(OFlags::WRONLY | OFlags::TRUNC)?;
        } else if kind.is_dir() && names(&open(OFlags::DIRECTORY)?)?.next().is_some() {
            return Err(Errno::NOTEMPTY);
        }

        renameat_with(parent, name, staging, stat.st_ino.to_string(), RenameFlags::NOREPLACE)
    }

    /// Removes the staging directory, if there is one.
    pub(super) fn finish(self, root: &TreeRoot) -> Result<(), TreeApplyError> {
        let Self::Tmpfs { staging, .. } = self else { return Ok(()) };
        let failed = |cause| failed("remove", STAGING_DIR.as_bytes(), cause);

        let before = entry_from_stat(b"", &root.stat().map_err(failed)?);
        remove_staging(root, &staging).map_err(failed)?;
        set_times(root.fd(), ".".as_ref(), &before)
    }
}

/// Creates a file on ext4 with exactly the number `entry.inode`. `goal` only tells ext4 which
/// number to try first, so a file that gets another one is removed and created again.
fn create_at_goal(
    goal: &InodeGoal,
    parent: &OwnedFd,
    name: &OsStr,
    entry: &Entry,
) -> Result<(), TreeApplyError> {
    if !(LOWEST_INODE..=u32::MAX.into()).contains(&entry.inode) {
        return Err(inode_unavailable(entry));
    }
    goal.set(entry.inode).map_err(TreeApplyError::InodeGoal)?;

    for _ in 0..GOAL_ATTEMPTS {
        create_node(parent, name, entry)?;
        if has_number_and_kind(parent, name, entry) {
            return Ok(());
        }

        remove_node(parent, name).map_err(|cause| failed("remove", &entry.path, cause))?;
        std::thread::sleep(GOAL_RETRY_DELAY);
    }

    Err(inode_unavailable(entry))
}

/// Whether a file has the entry's number and type. A symlink must never pass for anything else.
fn has_number_and_kind(parent: &OwnedFd, name: &OsStr, entry: &Entry) -> bool {
    statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).is_ok_and(|stat| {
        stat.st_ino == entry.inode && kind_of(FileType::from_raw_mode(stat.st_mode)) == entry.kind()
    })
}

fn remove_staging(root: &TreeRoot, staging: &OwnedFd) -> Result<(), Errno> {
    for name in names(staging)? {
        remove_node(staging, OsStr::from_bytes(name?.as_bytes()))?;
    }
    remove_node(root.fd(), STAGING_DIR.as_ref())
}

fn inode_unavailable(entry: &Entry) -> TreeApplyError {
    TreeApplyError::Inode { path: path_of(&entry.path), inode: entry.inode }
}
