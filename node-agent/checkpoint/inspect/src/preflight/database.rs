//! Detects open SQLite databases that a migration would break.
//!
//! Files in the writable layer or on a tmpfs are recreated on the target, and the kernel offers no way to
//! choose their inode numbers. SQLite caches the inode number of an open database. In its default journal
//! mode it stops writing once the number changes. In WAL mode it treats the database as two files, so old and
//! new connections in one process no longer lock each other out.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use dray_linux::process::{duplicate_fd, pidfd};
use rustix::fs::{OFlags, fcntl_getfl, fstatfs};

/// Magic bytes at the start of an SQLite database (<https://sqlite.org/fileformat.html>).
const HEADER: [u8; 16] = *b"SQLite format 3\0";
/// SQLite's minimum page size. The size of a database file is always a multiple of it.
const SMALLEST_PAGE_BYTES: u64 = 512;

/// Returns whether `fd` is an SQLite database that is open read-write on overlayfs or tmpfs. A migration
/// would change its inode number, which breaks SQLite.
pub(super) fn would_break(pid: i32, fd: i32, file: &Metadata) -> bool {
    let may_be = file.is_file() && file.nlink() > 0 && file.len().is_multiple_of(SMALLEST_PAGE_BYTES);
    // Reading fails if the file is empty or was closed in the meantime.
    may_be && probe_file(pid, fd).unwrap_or(false)
}

/// Checks whether `fd` is an SQLite database open read-write on overlayfs or tmpfs. Uses a duplicate of `fd`,
/// because reopening the file would break any file lease on it.
fn probe_file(pid: i32, fd: i32) -> io::Result<bool> {
    let file = File::from(duplicate_fd(pidfd(pid)?, fd)?);
    let is_recreated = [libc::OVERLAYFS_SUPER_MAGIC, libc::TMPFS_MAGIC].contains(&fstatfs(&file)?.f_type);
    if !is_recreated || !fcntl_getfl(&file)?.contains(OFlags::RDWR) {
        return Ok(false);
    }
    let mut header = [0; HEADER.len()];
    file.read_exact_at(&mut header, 0)?;
    Ok(header == HEADER)
}
