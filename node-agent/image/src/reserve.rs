//! Enforces a reserve of free disk space, which the node needs for its own state and logs.

use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of bytes read between two checks of the free disk space. Each check is a system call, and
/// the reserve can be overrun by what these bytes unpack to.
const CHECK_INTERVAL_BYTES: usize = 256 << 10;

/// Free disk space that incoming data, such as container images, must not use up.
#[derive(Clone, Debug)]
pub struct DiskReserve {
    /// Any directory on the file system whose free space is checked.
    pub dir: PathBuf,
    /// Number of bytes to keep free.
    pub bytes: u64,
    /// Free space that volumes have reserved, but not yet allocated. Clones share it.
    promised_bytes: Arc<AtomicU64>,
}

impl DiskReserve {
    /// Keeps `bytes` free on the file system of `dir`.
    pub fn new(dir: PathBuf, bytes: u64) -> Self {
        Self { dir, bytes, promised_bytes: Arc::default() }
    }

    /// Makes `bytes` of the free space count as used, instead of the previous amount.
    pub fn promise(&self, bytes: u64) {
        self.promised_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the amount of the last [`Self::promise`].
    pub fn promised_bytes(&self) -> u64 {
        self.promised_bytes.load(Ordering::Relaxed)
    }

    /// Returns the file system's free bytes, including those that must be kept free, but not those
    /// that are promised.
    ///
    /// # Errors
    /// Returns the error of statvfs(3), such as `NotFound` if `dir` doesn't exist.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        // A tmpfs without a limit reports zero blocks.
        let free_bytes =
            if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) };
        Ok(free_bytes.saturating_sub(self.promised_bytes()))
    }

    /// Checks that the free disk space is at least the amount that must be kept free.
    ///
    /// # Errors
    /// Fails with `StorageFull` if less is free, and otherwise as [`Self::free_bytes`] does.
    pub fn check(&self) -> io::Result<()> {
        if self.free_bytes()? >= self.bytes {
            return Ok(());
        }

        let dir = self.dir.display();
        let mib = self.bytes >> 20;
        let text = format!(
            "insufficient disk space for {dir}: less than the reserve of {mib} MiB is free \
             (`limits.disk_reserve`)"
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Wraps a reader whose data is being written to disk. Reads fail once the disk's free space
    /// drops below the amount that must be kept free.
    pub fn guard<R: Read>(&self, inner: R) -> impl Read {
        Guarded { inner, reserve: self, unchecked_bytes: CHECK_INTERVAL_BYTES }
    }
}

struct Guarded<'r, R> {
    inner: R,
    reserve: &'r DiskReserve,
    unchecked_bytes: usize,
}

impl<R: Read> Read for Guarded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unchecked_bytes >= CHECK_INTERVAL_BYTES {
            self.reserve.check()?;
            self.unchecked_bytes = 0;
        }
        self.inner.read(buffer).inspect(|count| self.unchecked_bytes += count)
    }
}
