//! Finds files whose users are known to depend on their device and inode numbers, or birth time.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use dray_fixups::locks::{LockEntry, is_lucene_lock};
use dray_linux::process::{descriptors, duplicate_fd, is_gone, pidfd};
use dray_process::bounded;
use rustix::fs::{OFlags, fcntl_getfl};

/// The start of an SQLite database, which is locked only during a transaction
/// (<https://sqlite.org/fileformat.html>).
const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";
/// The size of an SQLite database is a multiple of its smallest page size.
const SQLITE_PAGE_BYTES_MIN: u64 = 512;

/// Returns a file on one of `devices` that one of the processes has locked, or open as a database.
///
/// # Errors
/// Fails if an open file can't be inspected. Processes that exit and descriptors that are closed
/// meanwhile are skipped.
pub fn find_sensitive_file(pids: &[i32], devices: &[u64]) -> io::Result<Option<PathBuf>> {
    find_among(pids, devices, Path::is_absolute)
}

/// Returns a lock file of Lucene on one of `devices`.
///
/// # Errors
/// Fails if an open file with the name of such a lock can't be inspected, unless it was closed
/// meanwhile.
pub fn find_lucene_lock(pids: &[i32], devices: &[u64]) -> io::Result<Option<PathBuf>> {
    find_among(pids, devices, is_lucene_lock)
}

fn find_among(
    pids: &[i32],
    devices: &[u64],
    is_wanted: fn(&Path) -> bool,
) -> io::Result<Option<PathBuf>> {
    for &pid in pids {
        for fd in descriptors(pid, is_wanted)? {
            match path_if_sensitive(pid, fd, devices) {
                Ok(None) => {}
                Err(cause) if is_gone(&cause) || cause.raw_os_error() == Some(libc::EBADF) => {}
                found => return found,
            }
        }
    }

    Ok(None)
}

fn path_if_sensitive(pid: i32, fd: i32, devices: &[u64]) -> io::Result<Option<PathBuf>> {
    let link = format!("/proc/{pid}/fd/{fd}");
    let file = fs::metadata(&link)?;
    if !devices.contains(&file.dev()) {
        return Ok(None);
    }

    let info = bounded::read_to_string(format!("/proc/{pid}/fdinfo/{fd}"))?;
    let is_locked = LockEntry::parse_fdinfo(&info).next().is_some();
    let has_pages =
        file.is_file() && file.len() > 0 && file.len().is_multiple_of(SQLITE_PAGE_BYTES_MIN);

    if is_locked || has_pages && is_sqlite(pid, fd)? {
        fs::read_link(link).map(Some)
    } else {
        Ok(None)
    }
}

/// Returns whether a process's open file starts with the header of an SQLite database.
fn is_sqlite(pid: i32, fd: i32) -> io::Result<bool> {
    // Duplicate the descriptor, because opening the file again would break a lease on it.
    let file = File::from(duplicate_fd(pidfd(pid)?, fd)?);

    // SQLite opens a database for reading, and never for direct I/O, which would reject this read.
    if fcntl_getfl(&file)?.intersects(OFlags::WRONLY | OFlags::PATH | OFlags::DIRECT) {
        return Ok(false);
    }

    let mut start = [0; SQLITE_HEADER.len()];
    match file.read_exact_at(&mut start, 0) {
        Ok(()) => Ok(start == SQLITE_HEADER),
        Err(cause) => match cause.kind() {
            // The file was truncated meanwhile, or its descriptor was reused.
            ErrorKind::UnexpectedEof | ErrorKind::NotSeekable | ErrorKind::IsADirectory => {
                Ok(false)
            }
            _ => Err(cause),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;

    fn check(file: &File) -> io::Result<bool> {
        is_sqlite(std::process::id().cast_signed(), file.as_raw_fd())
    }

    #[test]
    fn unreadable_file_is_an_error_but_a_short_one_is_not() {
        let file = tempfile::tempfile().unwrap();
        assert!(!check(&file).unwrap());
        file.write_all_at(&SQLITE_HEADER, 0).unwrap();
        assert!(check(&file).unwrap());

        // Nothing is mapped at address 0.
        let error = check(&File::open("/proc/self/mem").unwrap()).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
    }
}
