//! Atomic, crash-safe file updates and inter-process file locks.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};

/// An `flock` on a lock file, released on drop.
#[derive(Debug)]
pub(crate) struct FileLock {
    _file: File,
}

/// Whether a file lock is shared or exclusive.
#[derive(Clone, Copy)]
pub(crate) enum LockMode {
    Shared,
    Exclusive,
}

impl FileLock {
    /// Blocks until the lock is acquired. Each call reopens the file, so the lock also excludes other threads
    /// of the same process.
    pub(crate) fn acquire(path: &Path, mode: LockMode) -> io::Result<Self> {
        let operation = match mode {
            LockMode::Shared => FlockOperation::LockShared,
            LockMode::Exclusive => FlockOperation::LockExclusive,
        };
        let file = open_lock(path)?;
        flock(&file, operation)?;
        Ok(Self { _file: file })
    }

    /// Takes the lock exclusively without blocking. Returns `None` if it is already held.
    pub(crate) fn try_exclusive(path: &Path) -> io::Result<Option<Self>> {
        let file = open_lock(path)?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Some(Self { _file: file })),
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(cause) => Err(cause.into()),
        }
    }
}

fn open_lock(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).write(true).open(path)
}

/// Makes a rename, creation or removal in this directory durable.
pub(crate) fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}
