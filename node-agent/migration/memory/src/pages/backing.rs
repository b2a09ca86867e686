//! Backing storage for the memory pages that a migration's target receives: a memfd up to a size
//! limit, and an unlinked spill file beyond it.

use std::fs::{File, OpenOptions, remove_file};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use dray_linux::error::{OsContext, OsError};
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};

/// The page store's memfd and the disk file that it overflows (spills) into, addressed as one
/// contiguous byte range.
#[derive(Debug)]
pub(super) struct Backing {
    memory: File,
    /// Capacity of the memfd. Pages at higher offsets spill into a file on disk.
    memory_bytes: u64,
    spill: Option<File>,
}

/// A byte range within either the page store's memfd or its overflow (spill) file.
struct Part<'a> {
    file: &'a File,
    at: u64,
    bytes: usize,
}

impl Backing {
    /// Creates empty storage for received memory pages, which keeps up to `memory_bytes` in memory.
    pub(super) fn new(memory_bytes: u64) -> io::Result<Self> {
        let memory = memfd_create("dray-pages", MemfdFlags::CLOEXEC)?;
        Ok(Self { memory: memory.into(), memory_bytes, spill: None })
    }

    /// Wraps the page store's backing files, received from another process.
    pub(super) fn from_files(memory: OwnedFd, memory_bytes: u64, spill: Option<OwnedFd>) -> Self {
        Self { memory: memory.into(), memory_bytes, spill: spill.map(File::from) }
    }

    /// Creates the page store's overflow (spill) file if offsets up to `end` don't fit in memory.
    pub(super) fn ensure_capacity(&mut self, end: u64, spill_dir: &Path) -> Result<(), OsError> {
        if end > self.memory_bytes && self.spill.is_none() {
            self.spill = Some(
                unnamed_file(spill_dir)
                    .path_context("create a file for memory pages in", spill_dir)?,
            );
        }
        Ok(())
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut rest = bytes;
        while !rest.is_empty() {
            let part = self.part(offset + (bytes.len() - rest.len()) as u64, rest.len())?;
            part.file.write_all_at(&rest[..part.bytes], part.at)?;
            rest = &rest[part.bytes..];
        }
        Ok(())
    }

    pub(super) fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let mut done = 0;
        while done < bytes.len() {
            let part = self.part(offset + done as u64, bytes.len() - done)?;
            part.file.read_exact_at(&mut bytes[done..done + part.bytes], part.at)?;
            done += part.bytes;
        }
        Ok(())
    }

    /// Punches a hole to free memory or disk space. The range reads as zeros afterwards.
    pub(super) fn punch(&self, offset: u64, bytes: usize) -> io::Result<()> {
        let mut done = 0;
        while done < bytes {
            let part = self.part(offset + done as u64, bytes - done)?;
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            fallocate(part.file, flags, part.at, part.bytes as u64)?;
            done += part.bytes;
        }
        Ok(())
    }

    /// Truncates the page store's backing files to `end` bytes in total.
    pub(super) fn truncate(&self, end: u64) -> io::Result<()> {
        ftruncate(&self.memory, end.min(self.memory_bytes))?;
        match &self.spill {
            Some(spill) => Ok(ftruncate(spill, end.saturating_sub(self.memory_bytes))?),
            None => Ok(()),
        }
    }

    /// Returns the page store's memfd, its capacity in bytes, and the overflow (spill) file if
    /// there is one.
    pub(super) fn into_files(self) -> (OwnedFd, u64, Option<OwnedFd>) {
        (self.memory.into(), self.memory_bytes, self.spill.map(OwnedFd::from))
    }

    fn part(&self, offset: u64, bytes: usize) -> io::Result<Part<'_>> {
        match (self.memory_bytes.checked_sub(offset).filter(|left| *left > 0), &self.spill) {
            (Some(left), _) => {
                let bytes = usize::try_from(left).map_or(bytes, |left| left.min(bytes));
                Ok(Part { file: &self.memory, at: offset, bytes })
            }
            (None, Some(spill)) => Ok(Part { file: spill, at: offset - self.memory_bytes, bytes }),
            (None, None) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

/// Creates and immediately unlinks a file in `dir`. `O_TMPFILE` would be simpler, but not all file
/// systems support it.
fn unnamed_file(dir: &Path) -> io::Result<File> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = format!(".pages-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let path: PathBuf = dir.join(name);
    let file =
        OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    remove_file(&path)?;
    Ok(file)
}
