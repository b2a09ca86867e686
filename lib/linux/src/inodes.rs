//! Chooses the inode numbers of new files on ext4 and tmpfs.
//!
//! With a goal, ext4 gives a new file the lowest free number from the goal upward
//! (`Documentation/ABI/testing/sysfs-fs-ext4`). The file system needs a journal: without one, ext4
//! avoids numbers that were freed in the last minute.
//!
//! A tmpfs counts upward, so a number is skipped by creating a file.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, fstat, major, minor, openat};

/// The lowest inode number that ext4 gives to a file.
pub const LOWEST_INODE: u64 = 11;

/// The lowest inode number of a container's own files in its writable layer or a tmpfs. The numbers
/// below are free on every node, for the files that overlayfs and a migration need.
pub const FIRST_CONTAINER_INODE: u64 = 64;

/// The `inode_goal` of a mounted ext4.
#[derive(Debug)]
pub struct InodeGoal(File);

impl InodeGoal {
    /// Opens the goal of the file system whose files have `device` as their `st_dev`.
    ///
    /// # Errors
    /// Fails if that is no ext4, or if `/sys` is read-only.
    pub fn open(device: u64) -> io::Result<Self> {
        let path = ext4_settings(device)?.join("inode_goal");
        File::options().write(true).open(path).map(Self)
    }

    /// Sets the goal. A number beyond the file system's last inode is ignored by the kernel, so
    /// check the number that a file gets.
    ///
    /// # Errors
    /// The kernel rejects a number that doesn't fit in 32 bits.
    pub fn set(&self, inode: u64) -> io::Result<()> {
        self.0.write_all_at(inode.to_string().as_bytes(), 0)
    }
}

/// Returns the directory in `/sys` with the settings and counters of the ext4 on `device`.
///
/// # Errors
/// Fails if `device` is no block device.
pub fn ext4_settings(device: u64) -> io::Result<PathBuf> {
    Ok(Path::new("/sys/fs/ext4").join(block_device_name(device)?))
}

/// Returns the kernel's name of the block device with this number, such as `loop7`.
///
/// # Errors
/// Fails if `device` is no block device.
pub fn block_device_name(device: u64) -> io::Result<String> {
    let disk = fs::read_link(format!("/sys/dev/block/{}:{}", major(device), minor(device)))?;
    Ok(disk.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

/// Creates a file without a name on the file system of `dir`. linkat(2) can give it one.
///
/// # Errors
/// `EOPNOTSUPP` if the file system lacks `O_TMPFILE`, and `ENOSPC` if it has no free inode.
pub fn create_unnamed(dir: impl AsFd) -> rustix::io::Result<OwnedFd> {
    openat(dir, ".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR | Mode::WUSR)
}

/// Makes a new tmpfs number its files from [`FIRST_CONTAINER_INODE`].
///
/// # Errors
/// Fails if `tmpfs` can't be opened, or like [`create_unnamed`].
pub fn skip_reserved_inodes(tmpfs: &Path) -> io::Result<()> {
    let root = File::open(tmpfs)?;
    while fstat(create_unnamed(&root)?)?.st_ino + 1 < FIRST_CONTAINER_INODE {}
    Ok(())
}
