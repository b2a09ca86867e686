//! A memfd or deleted file of a migrating task, which the target fills while the task still runs on
//! the source.
//!
//! The kernel charges a page to the cgroup of the process that allocates it, and for good. So that
//! the pages count against the container's memory limit, a child process in its cgroup allocates
//! them before they are written.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use dray_process::ranges::{Ranges, Span};
use dray_process::sys::fork::fork_with;
use dray_process::sys::mapped::write_huge_pages;
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::fs::{
    AtFlags, CWD, FallocateFlags, MemfdFlags, Mode, OFlags, fallocate, linkat, memfd_create,
};
use serde::{Deserialize, Serialize};

/// A file without a name on the source. CRIU's images refer to it by its numbers there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemfdOrigin {
    pub device: u64,
    pub inode: u64,
    pub kind: MemfdKind,
}

/// How a file without a name is recreated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemfdKind {
    /// With memfd_create(2). `huge_page_bytes` is zero for ordinary pages.
    Memory { name: Vec<u8>, huge_page_bytes: u64 },
    /// As a file on the container's mount at this path.
    Deleted { mount: PathBuf },
}

/// A memfd that is being received.
#[derive(Debug)]
pub struct IncomingMemfd {
    origin: MemfdOrigin,
    file: File,
    allocated: Ranges,
    allocator: Allocator,
}

/// A completely received memfd.
#[derive(Debug)]
pub struct ReceivedMemfd {
    pub origin: MemfdOrigin,
    pub file: OwnedFd,
}

/// The child process that allocates a memfd's pages. It exits when its socket is closed.
#[derive(Debug)]
struct Allocator {
    pid: Pid,
    requests: UnixStream,
}

impl Allocator {
    /// Has the child process allocate `pages` of the file, and waits until it is done.
    fn allocate(&mut self, pages: Span) -> io::Result<()> {
        // The child answers with one byte. If it can't allocate, it exits or is killed.
        let requests = &mut self.requests;
        let request = [pages.start, pages.bytes()].map(u64::to_ne_bytes);
        requests
            .write_all(request.as_flattened())
            .and_then(|()| requests.read_exact(&mut [0]))
            .map_err(|_| {
                io::Error::new(
                    io::ErrorKind::OutOfMemory,
                    "shared memory or a deleted file doesn't fit into the container's memory \
                     limit, the free huge pages or the disk",
                )
            })
    }
}

impl MemfdOrigin {
    /// What each [`Self::temporary_name`] starts with.
    pub const TEMPORARY_NAME_PREFIX: &str = ".dray-deleted-";

    pub(crate) fn id(&self) -> [u64; 2] {
        [self.device, self.inode]
    }

    /// The size of the file's huge pages, or zero.
    pub fn huge_page_bytes(&self) -> u64 {
        match self.kind {
            MemfdKind::Memory { huge_page_bytes, .. } => huge_page_bytes,
            MemfdKind::Deleted { .. } => 0,
        }
    }

    /// The name that a deleted file has in the root of its mount, from the end of the transfer
    /// until the restore hands the file to CRIU.
    pub fn temporary_name(&self) -> String {
        format!("{}{:x}-{:x}", Self::TEMPORARY_NAME_PREFIX, self.device, self.inode)
    }
}

impl ReceivedMemfd {
    /// Gives a deleted file its temporary name in `dir`.
    ///
    /// # Errors
    /// Returns the errors of linkat(2): `EEXIST` if the name is taken, or `EXDEV` if `dir` is on
    /// another mount.
    pub fn link(&self, dir: &Path) -> io::Result<()> {
        Ok(linkat(
            &self.file,
            "",
            CWD,
            dir.join(self.origin.temporary_name()),
            AtFlags::EMPTY_PATH,
        )?)
    }
}

impl IncomingMemfd {
    /// Creates an empty file whose pages are charged to the memory cgroup at `cgroup`. `unnamed_on`
    /// provides an `O_TMPFILE` on the file system of one of the container's mounts.
    ///
    /// # Errors
    /// Returns `InvalidInput` for an unknown huge page size. Also fails if the file can't be
    /// created, the cgroup can't be opened, or the allocator process can't be forked.
    pub fn create(
        origin: MemfdOrigin,
        cgroup: &Path,
        unnamed_on: impl FnOnce(&Path) -> io::Result<OwnedFd>,
    ) -> io::Result<Self> {
        let file = File::from(match &origin.kind {
            MemfdKind::Memory { name, huge_page_bytes } => {
                memfd_create(OsStr::from_bytes(name), memfd_flags(*huge_page_bytes)?)?
            }
            MemfdKind::Deleted { mount } => unnamed_on(mount)?,
        });

        let procs = File::options().write(true).open(cgroup.join("cgroup.procs"))?;
        let (requests, theirs) = UnixStream::pair()?;
        let keep = [file.as_raw_fd(), procs.as_raw_fd(), theirs.as_raw_fd()];
        let pid = Pid::from_raw(fork_with(keep, || drop(allocate(&file, &procs, &theirs)))?);
        Ok(Self { origin, file, allocated: Ranges::new(), allocator: Allocator { pid, requests } })
    }

    /// Writes `bytes` to the range `pages` of the file. Pages that are new are allocated by the
    /// child process first.
    pub(super) fn write(&mut self, pages: Span, bytes: &[u8]) -> io::Result<()> {
        let already_allocated: Ranges = self.allocated.within(pages).collect();
        for new in Ranges::from_iter([pages]).subtract(&already_allocated).iter() {
            self.allocator.allocate(new)?;
        }

        self.allocated.insert(pages);
        match self.origin.huge_page_bytes() {
            // The file has ordinary pages.
            0 => self.file.write_all_at(bytes, pages.start),
            page_bytes => write_huge_pages(self.file.as_fd(), page_bytes, pages.start, bytes),
        }
    }

    pub(super) fn drop_pages(&mut self, pages: &Ranges) -> io::Result<()> {
        for span in pages.iter() {
            fallocate(
                &self.file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                span.start,
                span.bytes(),
            )?;
            self.allocated.remove(span);
        }
        Ok(())
    }

    pub(super) fn bytes(&self) -> u64 {
        self.allocated.bytes()
    }

    /// Waits until the allocator has left the container's cgroup.
    pub(super) fn finish(self) -> ReceivedMemfd {
        ReceivedMemfd { origin: self.origin, file: self.file.into() }
    }
}

fn memfd_flags(huge_page_bytes: u64) -> io::Result<MemfdFlags> {
    let size = match huge_page_bytes {
        0 => MemfdFlags::empty(),
        0x20_0000 => MemfdFlags::HUGETLB | MemfdFlags::HUGE_2MB,
        0x4000_0000 => MemfdFlags::HUGETLB | MemfdFlags::HUGE_1GB,
        _ => return Err(io::ErrorKind::InvalidInput.into()),
    };
    Ok(size | MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)
}

impl Drop for Allocator {
    fn drop(&mut self) {
        // Both calls fail only if the child is gone.
        let _closed = self.requests.shutdown(std::net::Shutdown::Both);
        let _reaped = waitpid(self.pid, None);
    }
}

/// The main loop of the [`Allocator`]. Must not allocate heap memory.
fn allocate(file: &File, mut procs: &File, mut requests: &UnixStream) -> io::Result<()> {
    procs.write_all(b"0")?;
    // The OOM killer must be able to end this process, even if the agent is exempt.
    let score = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty())?;
    rustix::io::write(score, b"1000")?;

    loop {
        let mut request = [[0; 8]; 2];
        requests.read_exact(request.as_flattened_mut())?;
        let [offset, bytes] = request.map(u64::from_ne_bytes);
        fallocate(file, FallocateFlags::empty(), offset, bytes)?;
        requests.write_all(&[0])?;
    }
}
