//! A memfd of a migrating task, which the target fills while the task still runs on the source.
//!
//! The kernel charges a page to the cgroup of the process that allocates it, and for good. So that the pages count
//! against the container's memory limit, a child process in its cgroup allocates them before they are written.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};

use checkpoint_process::ranges::{Ranges, Span};
use checkpoint_process::sys::fork::fork_with;

/// A memfd that is being received.
#[derive(Debug)]
pub struct IncomingMemfd {
    inode: u64,
    file: File,
    allocated: Ranges,
    allocator: Allocator,
}

/// A completely received memfd.
#[derive(Debug)]
pub struct ReceivedMemfd {
    /// The inode of the original, by which CRIU's images refer to it.
    pub inode: u64,
    pub file: OwnedFd,
}

/// The child process that allocates a memfd's pages. It exits when its socket is closed.
#[derive(Debug)]
struct Allocator {
    pid: Pid,
    requests: UnixStream,
}

impl IncomingMemfd {
    /// Creates an empty memfd whose pages are charged to the memory cgroup at `cgroup`.
    pub fn create(name: &[u8], inode: u64, cgroup: &Path) -> io::Result<Self> {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create(OsStr::from_bytes(name), flags)?);
        let procs = File::options().write(true).open(cgroup.join("cgroup.procs"))?;
        let (requests, theirs) = UnixStream::pair()?;
        let keep = [file.as_raw_fd(), procs.as_raw_fd(), theirs.as_raw_fd()];
        let pid = Pid::from_raw(fork_with(keep, || drop(allocate(&file, &procs, &theirs)))?);
        Ok(Self { inode, file, allocated: Ranges::new(), allocator: Allocator { pid, requests } })
    }

    pub(super) fn write(&mut self, pages: Span, bytes: &[u8]) -> io::Result<()> {
        let known: Ranges = self.allocated.within(pages).collect();
        for new in Ranges::from_iter([pages]).subtract(&known).iter() {
            let requests = &mut self.allocator.requests;
            let request = [new.start, new.bytes()].map(u64::to_ne_bytes);
            requests.write_all(request.as_flattened()).and_then(|()| requests.read_exact(&mut [0])).map_err(
                |_| {
                    io::Error::new(
                        io::ErrorKind::OutOfMemory,
                        "a memfd doesn't fit into the container's memory limit",
                    )
                },
            )?;
        }
        self.allocated.insert(pages);
        self.file.write_all_at(bytes, pages.start)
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
        ReceivedMemfd { inode: self.inode, file: self.file.into() }
    }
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
    let score =
        rustix::fs::open(c"/proc/self/oom_score_adj", rustix::fs::OFlags::WRONLY, rustix::fs::Mode::empty())?;
    rustix::io::write(score, b"1000")?;
    loop {
        let mut request = [[0; 8]; 2];
        requests.read_exact(request.as_flattened_mut())?;
        let [offset, bytes] = request.map(u64::from_ne_bytes);
        fallocate(file, FallocateFlags::empty(), offset, bytes)?;
        requests.write_all(&[0])?;
    }
}
