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
            // A small offset is a count, because ext4's hashes have 64 bits. A directory may also
            // have been merged since it was opened, in which case it shows one link.
            libc::OVERLAYFS_SUPER_MAGIC => {
                u32::try_from(offset).is_ok() || fstat(&directory)?.st_nlink == 1
            }
            _ => false,
        };
        if !counts_entries {
            return Ok(Self::Portable);
        }

        // No entry fits into this buffer, so the read consumes nothing: it fails with `EINVAL` if
        // an entry is left. `ENOENT` means that the directory has been deleted.
        match RawDir::new(&directory, &mut [MaybeUninit::uninit(); 16]).next() {
            None | Some(Err(Errno::NOENT)) => Ok(Self::End),
            Some(Ok(_) | Err(Errno::INVAL)) => Ok(Self::Midway),
            Some(Err(cause)) => Err(cause.into()),
        }
    }
}
