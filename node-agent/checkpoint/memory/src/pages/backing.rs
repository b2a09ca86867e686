//! The bytes of a store. They lie in memory up to a limit, and beyond it in a file without a name.

use std::fs::{File, OpenOptions, remove_file};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, ftruncate, memfd_create};

/// Both files as one row of bytes.
#[derive(Debug)]
pub(super) struct Backing {
    memory: File,
    /// How many bytes lie in memory. The rest lies in the file.
    memory_bytes: u64,
    spill: Option<File>,
}

/// A range of bytes that lies in one of the files.
struct Part<'a> {
    file: &'a File,
    at: u64,
    bytes: usize,
}

impl Backing {
    /// Makes an empty one, of which up to `memory_bytes` lie in memory.
    pub(super) fn new(memory_bytes: u64) -> io::Result<Self> {
        let memory = memfd_create("dray-pages", MemfdFlags::CLOEXEC)?;
        Ok(Self { memory: memory.into(), memory_bytes, spill: None })
    }

    /// Takes files that another process has made.
    pub(super) fn of(memory: OwnedFd, memory_bytes: u64, spill: Option<OwnedFd>) -> Self {
        Self { memory: memory.into(), memory_bytes, spill: spill.map(File::from) }
    }

    /// Makes sure that there is a file for all bytes before `end`.
    pub(super) fn reach(&mut self, end: u64, spill_dir: &Path) -> io::Result<()> {
        if end > self.memory_bytes && self.spill.is_none() {
            self.spill = Some(unnamed_file(spill_dir)?);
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

    /// Gives memory or disk space back. The bytes read as zeros afterwards.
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

    /// Cuts off all bytes from `end` on.
    pub(super) fn truncate(&self, end: u64) -> io::Result<()> {
        ftruncate(&self.memory, end.min(self.memory_bytes))?;
        match &self.spill {
            Some(spill) => Ok(ftruncate(spill, end.saturating_sub(self.memory_bytes))?),
            None => Ok(()),
        }
    }

    /// The descriptors of the files, and how many bytes lie in the first.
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

/// Makes a file that is removed with its last descriptor. `O_TMPFILE` would be simpler, but not every file system has it.
fn unnamed_file(dir: &Path) -> io::Result<File> {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = format!(".pages-{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));
    let path: PathBuf = dir.join(name);
    let file = OpenOptions::new().read(true).write(true).create_new(true).mode(0o600).open(&path)?;
    remove_file(&path)?;
    Ok(file)
}
