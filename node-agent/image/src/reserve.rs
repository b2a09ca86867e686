//! Keeps a part of a disk free. The node needs that room for its records and for logs.

use std::io::{self, Read};
use std::path::PathBuf;

/// How many bytes may pass between two looks at the disk.
const LOOK_EVERY_BYTES: usize = 256 << 10;

/// The free space that nothing may take which arrives from outside.
#[derive(Clone, Debug)]
pub struct Reserve {
    /// A directory on the disk.
    pub dir: PathBuf,
    /// How much stays free.
    pub bytes: u64,
}

impl Reserve {
    /// How many bytes are free, the reserve included.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        // A tmpfs without a limit reports zero blocks.
        Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    /// An error if less than the reserve is free.
    pub fn check(&self) -> io::Result<()> {
        if self.free_bytes()? >= self.bytes {
            return Ok(());
        }
        let (dir, mib) = (self.dir.display(), self.bytes >> 20);
        let text =
            format!("the disk of {dir} has no room beyond its reserve of {mib} MiB (`limits.disk_reserve`)");
        Err(io::Error::new(io::ErrorKind::StorageFull, text))
    }

    /// Wraps a reader whose bytes are written to the disk. Reading fails when the reserve is reached.
    pub fn guard<R: Read>(&self, inner: R) -> impl Read {
        Guarded { inner, reserve: self, unchecked_bytes: LOOK_EVERY_BYTES }
    }
}

struct Guarded<'r, R> {
    inner: R,
    reserve: &'r Reserve,
    unchecked_bytes: usize,
}

impl<R: Read> Read for Guarded<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unchecked_bytes >= LOOK_EVERY_BYTES {
            self.reserve.check()?;
            self.unchecked_bytes = 0;
        }
        self.inner.read(buffer).inspect(|count| self.unchecked_bytes += count)
    }
}
