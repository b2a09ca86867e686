//! Atomic, crash-safe file updates and inter-process file locks.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::Path;

/// Blocks until it has an exclusive `flock` on `path`, which lasts until the returned file is
/// closed. Each call reopens the file, so the lock also excludes other threads of the same process.
pub(crate) fn lock_exclusive(path: &Path) -> io::Result<File> {
    let file = open_lock(path)?;
    file.lock().map(|()| file)
}

/// Like [`lock_exclusive`], but takes a shared lock.
pub(crate) fn lock_shared(path: &Path) -> io::Result<File> {
    let file = open_lock(path)?;
    file.lock_shared().map(|()| file)
}

/// Like [`lock_exclusive`], but returns `None` instead of blocking.
pub(crate) fn try_lock_exclusive(path: &Path) -> io::Result<Option<File>> {
    let file = open_lock(path)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(cause)) => Err(cause),
    }
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)
}

/// Makes a rename, creation or removal in this directory durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
