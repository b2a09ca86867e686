//! Finds out whether a mounted ext4 has lost writes. No check here blocks on a frozen file system.
//!
//! ext4 aborts its journal when it loses a write, and Linux has no interface that reports this. The
//! mount isn't marked read-only. `errors_count` includes earlier mounts, and after a failed write
//! of file data it only rises with the next change to the file system. On Linux 6.1, fsync(2) of an
//! unchanged directory still succeeds.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use dray_linux::inodes::ext4_settings;

use crate::blocks::BLOCK_BYTES;
use crate::error::failed;
use crate::loop_device::open_by_number;
use crate::mount::{MountError, open_volume, pin_volume};

/// Whether the ext4 at a mount point has lost a write since it was mounted, after which it takes no
/// more.
///
/// # Errors
/// Returns `NotMounted` unless a loop device is mounted there, and `Failed` if the directory, the
/// device or ext4's error counter in sysfs can't be read.
pub fn has_lost_writes(mount_point: &Path) -> Result<bool, MountError> {
    let ext4 = MountedExt4::open(mount_point)?;

    // Kernels after 6.18 may abort the journal with the error number 0. They count that error, and
    // then fail to sync a directory.
    if ext4.has_errors()? {
        let (root, _) = open_volume(mount_point)?;
        if root.sync_all().is_err() {
            return Ok(true);
        }
    }

    ext4.has_journal_error()
}

/// An ext4 that is mounted from a loop device.
pub(crate) struct MountedExt4<'a> {
    mount_point: &'a Path,
    /// The pinned root directory keeps the device from getting another image.
    _root: File,
    device: u64,
}

impl<'a> MountedExt4<'a> {
    pub(crate) fn open(mount_point: &'a Path) -> Result<Self, MountError> {
        let (root, device) = pin_volume(mount_point)?;
        Ok(Self { mount_point, _root: root, device })
    }

    /// Whether the file system has counted an error, in this mount or an earlier one.
    pub(crate) fn has_errors(&self) -> Result<bool, MountError> {
        let counter = ext4_settings(self.device)
            .map_err(failed("find the device of", self.mount_point))?
            .join("errors_count");
        let errors = fs::read_to_string(&counter).map_err(failed("read", &counter))?;
        Ok(errors.trim() != "0")
    }

    /// Whether the file system's journal was aborted with an error in this mount.
    pub(crate) fn has_journal_error(&self) -> Result<bool, MountError> {
        let device =
            open_by_number(self.device).map_err(failed("open the device of", self.mount_point))?;
        let errno =
            journal_errno(&device).map_err(failed("read the journal of", self.mount_point))?;
        Ok(errno != 0)
    }
}

/// Reads `s_errno` of the journal's superblock, which an abort sets and the next mount clears.
///
/// ext4 keeps its own superblock and the journal's in the device's page cache. So this finds
/// the error even if the disk couldn't store it.
fn journal_errno(device: &File) -> io::Result<i32> {
    // Linux: Documentation/filesystems/ext4/journal.rst.
    const MAGIC: u32 = 0xc03b_3998;
    const ERRNO: u64 = 0x20;

    let journal = journal_offset(device)?;
    if u32::from_be_bytes(read_at(device, journal)?) != MAGIC {
        return Err(io::Error::other("the journal isn't where the superblock says"));
    }
    Ok(i32::from_be_bytes(read_at(device, journal + ERRNO)?))
}

/// Returns the position of the journal's first block, in bytes.
fn journal_offset(device: &File) -> io::Result<u64> {
    // `s_jnl_blocks` in the superblock is a copy of the root of the journal's extent tree. The
    // others are offsets in a node, whose first entry follows a header of 12 bytes (Linux:
    // Documentation/filesystems/ext4/ifork.rst).
    const ROOT: u64 = 1024 + 0x10c;
    const DEPTH: u64 = 6;
    const CHILD_LO: u64 = 12 + 4;
    const CHILD_HI: u64 = 12 + 8;
    const START_HI: u64 = 12 + 6;
    const START_LO: u64 = 12 + 8;

    // The tree has more than one level once resize2fs has moved parts of the journal.
    let mut node = ROOT;
    for _ in 0..u16::from_le_bytes(read_at(device, ROOT + DEPTH)?) {
        node = read_block_offset(device, node + CHILD_HI, node + CHILD_LO)?;
    }
    read_block_offset(device, node + START_HI, node + START_LO)
}

/// Reads the two parts of a block number, and returns the block's position in bytes.
fn read_block_offset(device: &File, high_at: u64, low_at: u64) -> io::Result<u64> {
    let high = u16::from_le_bytes(read_at(device, high_at)?);
    let low = u32::from_le_bytes(read_at(device, low_at)?);
    Ok(((u64::from(high) << 32) | u64::from(low)) * BLOCK_BYTES)
}

fn read_at<const N: usize>(device: &File, offset: u64) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    device.read_exact_at(&mut bytes, offset)?;
    Ok(bytes)
}
