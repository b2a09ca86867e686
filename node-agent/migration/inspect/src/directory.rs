//! Finds out whether a restore would make a process skip or repeat directory entries (getdents(2)).
//!
//! A position in an ext4 directory is a hash of the next name, and valid on every node. In a tmpfs,
//! and in a directory that overlayfs merges from several layers, it counts entries, whose order a
//! restore changes. Only the start and the end of such a directory can be restored. One call reads
//! up to a thousand entries, so few are ever in between.

use std::io;
use std::mem::MaybeUninit;

use dray_linux::process::{duplicate_fd, pidfd};
use rustix::fs::{RawDir, fstat, fstatfs};
use rustix::io::Errno;

use crate::proc::Fields;

/// How far a directory has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DirectoryPosition {
    /// The descriptor's offset means the same after a restore.
    Portable,
    End,
    /// Somewhere that a restore can't find again.
    Midway,
}

impl DirectoryPosition {
    /// Inspects an open directory, whose `fdinfo` is given, without consuming an entry.
    pub(crate) fn of(pid: i32, fd: i32, fdinfo: &str) -> io::Result<Self> {
        let offset: u64 = Fields::of(fdinfo).get("pos").parse().map_err(io::Error::other)?;
        if offset == 0 {
            return Ok(Self::Portable);
        }

        let directory = duplicate_fd(pidfd(pid)?, fd)?;
        let counts_entries = match fstatfs(&directory)?.f_type {
            libc::TMPFS_MAGIC => true,
            // overlayfs counts entries only in a merged directory, and otherwise passes ext4's hash
            // through. Hashes have 64 bits, so an offset that fits into 32 is a count. A directory
            // may also have become merged since it was opened, which shows as a link count of one.
            libc::OVERLAYFS_SUPER_MAGIC => {
                u32::try_from(offset).is_ok() || fstat(&directory)?.st_nlink == 1
            }
            _ => false,
        };
        if !counts_entries {
            return Ok(Self::Portable);
        }

        // Find out whether an entry is left, without moving the offset that the process shares with
        // this descriptor. No entry fits into the buffer, so the read consumes nothing, and fails
        // with `EINVAL` if one is left. `ENOENT` means that the directory has been deleted.
        match RawDir::new(&directory, &mut [MaybeUninit::uninit(); 16]).next() {
            None | Some(Err(Errno::NOENT)) => Ok(Self::End),
            Some(Ok(_) | Err(Errno::INVAL)) => Ok(Self::Midway),
            Some(Err(cause)) => Err(cause.into()),
        }
    }
}
