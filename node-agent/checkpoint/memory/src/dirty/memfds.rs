//! Pre-copies a container's large memfds as files, however they are mapped. Anonymous shared memory counts as a memfd,
//! as it does for CRIU.
//!
//! The target writes the pages straight into a new memfd ([`crate::pages::IncomingMemfd`]), so the freeze only has to
//! compare them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};

use super::file_checksums::{FileChecksums, FilePages, bytes_to_pages};
use super::maps::is_shared_memory;
use super::page_checksums::{page_checksum, zero_page_checksum};
use super::read::{PageBatch, PageReadError, PageReadOutcome, read_file_pages};
use super::{MemfdScan, ScanError};
use crate::pages::{FIRST_MEMFD_NUMBER, MEMFDS_MAX};
use checkpoint_process::bounded;
use checkpoint_process::maps::MapsLine;
use checkpoint_process::ranges::{PAGE, PAGE_BYTES, Ranges};
use checkpoint_process::sys::mapped::MappedFile;

/// The data from which on a memfd is worth a process on the target, and a few injected syscalls.
const DATA_BYTES_MIN: u64 = 4 << 20;
/// A larger file is read without a mapping, so that sparse files can't use up the agent's address space.
const MAPPED_PAGES_MAX: usize = (256 << 30) / PAGE;
/// The pathname of anonymous shared memory, and the name that CRIU gives its memfd.
const ANONYMOUS: &str = "/dev/zero";

/// The pre-copied memfds of one container, by number.
#[derive(Debug, Default)]
pub(super) struct Memfds {
    all: BTreeMap<u32, Memfd>,
    /// How many have been found so far. A number is never used twice.
    found: u32,
}

/// The agent keeps no memfd open while the task runs: it would stay in the task's memory after the task has closed it.
#[derive(Debug)]
struct Memfd {
    /// One of the task's descriptors or mappings in `/proc`.
    path: PathBuf,
    inode: u64,
    name: Vec<u8>,
    is_reported: bool,
    /// The mapping of the last scan, if that was in the freeze. Unmapping would lengthen the freeze.
    mapped: Option<MappedFile>,
    sums: FileChecksums,
}

impl Memfds {
    /// Finds the large memfds that the processes have open or mapped, and forgets the others. A memfd that this misses
    /// is left to CRIU.
    pub(super) fn discover(&mut self, pids: &[i32]) {
        let mut large = BTreeMap::new();
        for path in pids.iter().flat_map(|pid| candidates(*pid)) {
            let Ok(file) = fs::metadata(&path) else { continue };
            let is_large =
                file.blocks() * 512 >= DATA_BYTES_MIN || self.inodes().any(|known| known == file.ino());
            if is_large && is_shared_memory(file.dev()) {
                large.entry(file.ino()).or_insert((file.blocks(), path));
            }
        }
        self.all.retain(|_, memfd| large.remove(&memfd.inode).map(|(_, path)| memfd.path = path).is_some());
        let mut new: Vec<_> = large.into_values().collect();
        new.sort_unstable_by(|one, other| other.cmp(one));
        for memfd in new.into_iter().filter_map(|(_, path)| Memfd::at(path)).take(MEMFDS_MAX - self.all.len())
        {
            if self.found < FIRST_MEMFD_NUMBER && !self.inodes().any(|known| known == memfd.inode) {
                self.all.insert(FIRST_MEMFD_NUMBER + self.found, memfd);
                self.found += 1;
            }
        }
    }

    /// Whether every memfd is still where it was found.
    pub(super) fn are_current(&self) -> bool {
        self.all.values().all(|memfd| memfd.open().is_ok())
    }

    pub(super) fn inodes(&self) -> impl Iterator<Item = u64> + '_ {
        self.all.values().map(|memfd| memfd.inode)
    }

    /// Compares every memfd with the target's copy. Unless `is_exact`, one that is closed meanwhile counts as empty.
    pub(super) fn compare(&mut self, is_exact: bool) -> Result<Vec<MemfdScan>, ScanError> {
        let scan = |(&number, memfd): (&u32, &mut Memfd)| {
            let FilePages { present, written } = match memfd.compare(is_exact) {
                Err(cause) if is_exact => return Err(ScanError::Memfd(cause)),
                Err(_) => {
                    memfd.sums = FileChecksums::default();
                    FilePages::default()
                }
                Ok(pages) => pages,
            };
            let fresh = !std::mem::replace(&mut memfd.is_reported, true);
            Ok(MemfdScan { number, inode: memfd.inode, name: memfd.name.clone(), fresh, present, written })
        };
        self.all.iter_mut().map(scan).collect()
    }

    /// Copies pages of a memfd to `sink`, and records that the target has them.
    pub(super) fn read<E>(
        &mut self,
        number: u32,
        pages: &Ranges,
        sink: &mut dyn FnMut(PageBatch<'_>) -> Result<(), E>,
    ) -> Result<PageReadOutcome, PageReadError<E>> {
        let memfd = self.all.get_mut(&number).ok_or(PageReadError::Memfd(io::ErrorKind::NotFound.into()))?;
        let read = read_file_pages(&memfd.open().map_err(PageReadError::Memfd)?, pages, &mut |batch| {
            batch.pages().for_each(|(offset, page)| memfd.sums.record(offset, page_checksum(page)));
            sink(batch)
        })?;
        for offset in read.zero.iter().flat_map(|span| (span.start..span.end).step_by(PAGE)) {
            memfd.sums.record(offset, zero_page_checksum());
        }
        Ok(read)
    }
}

/// Returns the paths in `/proc` of a process's descriptors and mappings that may be memfds.
fn candidates(pid: i32) -> Vec<PathBuf> {
    let fds =
        fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().map(|entry| entry.path());
    let open = fds.filter(|path| {
        fs::read_link(path).is_ok_and(|link| memfd_name(link.as_os_str().as_bytes()).is_some())
    });
    let maps = bounded::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
    let is_unnamed = |line: &MapsLine<'_>| {
        memfd_name(line.name.as_bytes()).is_some() || line.name.starts_with("[anon_shmem:")
    };
    let mut mapped: Vec<_> = maps.lines().filter_map(MapsLine::parse).filter(is_unnamed).collect();
    mapped.dedup_by_key(|line| line.inode);
    let path = |line: MapsLine<'_>| {
        format!("/proc/{pid}/map_files/{:x}-{:x}", line.span.start, line.span.end).into()
    };
    open.chain(mapped.into_iter().map(path)).collect()
}

/// Returns the argument of memfd_create(2) that recreates the file behind a link in `/proc`.
fn memfd_name(link: &[u8]) -> Option<&[u8]> {
    let link = link.strip_suffix(b" (deleted)")?;
    link.strip_prefix(b"/memfd:").or((link == ANONYMOUS.as_bytes()).then_some(link))
}

/// Opens a memfd, and returns it with its name.
fn open(path: &Path) -> Option<(File, Vec<u8>)> {
    // The descriptor may have been replaced by now, with a FIFO for example, so check the file before opening it.
    let pinned = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let path = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    fs::metadata(&path).ok().filter(|found| is_shared_memory(found.dev()))?;
    let name = memfd_name(fs::read_link(&path).ok()?.as_os_str().as_bytes())?.to_vec();
    // Without O_NONBLOCK, a lease on the file would block the call.
    Some((File::options().read(true).custom_flags(libc::O_NONBLOCK).open(&path).ok()?, name))
}

impl Memfd {
    /// Returns `None` for a binary or a script: a restore reopens the memfd, after which it couldn't be executed.
    fn at(path: PathBuf) -> Option<Memfd> {
        let ((file, name), mut magic) = (open(&path)?, [0; 4]);
        file.read_exact_at(&mut magic, 0)
            .ok()
            .filter(|()| magic != *b"\x7fELF" && !magic.starts_with(b"#!/"))?;
        let inode = file.metadata().ok()?.ino();
        Some(Memfd { path, inode, name, is_reported: false, mapped: None, sums: FileChecksums::default() })
    }

    fn open(&self) -> io::Result<File> {
        let is_same = |file: &File| file.metadata().is_ok_and(|found| found.ino() == self.inode);
        open(&self.path).map(|(file, _)| file).filter(is_same).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn compare(&mut self, is_frozen: bool) -> io::Result<FilePages> {
        self.mapped = None;
        let file = self.open()?;
        let pages = bytes_to_pages(file.metadata()?.len().next_multiple_of(PAGE_BYTES));
        // A running task could punch holes. Reading those through a mapping would fill them at the agent's expense.
        if is_frozen && pages <= MAPPED_PAGES_MAX {
            self.mapped = MappedFile::new(file.as_fd(), pages).ok();
        }
        self.sums.compare(&file, pages, self.mapped.as_ref())
    }
}
