//! Finds open databases of SQLite that a move would break.
//!
//! The files of the writable layer and of a tmpfs are made anew on the target, and the kernel lets nobody choose their inode
//! numbers. SQLite remembers the number of an open database. In its default mode it stops writing when the number has changed. In
//! WAL mode it takes the database for two files, so that old and new connections of one process don't lock each other out.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use rustix::fs::{OFlags, fcntl_getfl, fstatfs};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// The first bytes of a database (<https://sqlite.org/fileformat.html>).
const HEADER: [u8; 16] = *b"SQLite format 3\0";
/// The size of a database is a multiple of this.
const SMALLEST_PAGE_BYTES: u64 = 512;

/// Whether a process's descriptor is of such a database, and is open for reading and writing.
pub(super) fn would_break(pid: i32, fd: i32, file: &Metadata) -> bool {
    let may_be = file.is_file() && file.nlink() > 0 && file.len().is_multiple_of(SMALLEST_PAGE_BYTES);
    // The file may have been closed meanwhile, or is empty.
    may_be && look_into(pid, fd).unwrap_or(false)
}

/// Reads through a duplicate of the descriptor. To open the file again would break a lease on it.
fn look_into(pid: i32, fd: i32) -> io::Result<bool> {
    let process = pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?, PidfdFlags::empty())?;
    let file = File::from(pidfd_getfd(process, fd, PidfdGetfdFlags::empty())?);
    let is_made_anew = [libc::OVERLAYFS_SUPER_MAGIC, libc::TMPFS_MAGIC].contains(&fstatfs(&file)?.f_type);
    if !is_made_anew || !fcntl_getfl(&file)?.contains(OFlags::RDWR) {
        return Ok(false);
    }
    let mut header = [0; HEADER.len()];
    file.read_exact_at(&mut header, 0)?;
    Ok(header == HEADER)
}
