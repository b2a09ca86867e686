//! The seccomp supervisor thread that emulates CRIU's intercepted syscalls.
//!
//! CRIU reads `/proc/PID/pagemap` to find the pages to dump. A seccomp filter in CRIU forwards
//! those queries to this thread, which hides the *excluded* memory that Dray transfers itself.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{io, thread};

use dray_linux::process::{duplicate_fd, open_memory, pidfd};
use dray_process::inject::{InjectError, InjectionSession};
use dray_process::ranges::{Ranges, Span};
use dray_process::sys::notify::{self, InterceptedSyscall, SyscallReply};
use dray_process::sys::pagemap::{PageRegion, PagemapScan};
use dray_process::threads::{THIS_THREAD, raise_priority};
use dray_process::{bounded, vmas};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use super::emulate::{is_dump_scan, read_excluding, scan_excluding};
use super::gate::Gate;
use super::{ExcludedMemory, filter};
use crate::dirty::maps;

/// Maximum number of pagemap bytes read for CRIU in one syscall, which covers 32 GiB of memory.
/// Only bounds the agent's buffer.
const PAGEMAP_READ_BYTES_MAX: u64 = 64 << 20;

/// Excludes the memory ranges `excluded` from a dump until CRIU exits. CRIU must be running as
/// process `criu`, dumping to `images`, and waiting for a hook reply. The returned flag is set once
/// the exclusion is active.
///
/// # Errors
/// Fails if the CRIU process can't be accessed, or the supervisor thread can't be started. If the
/// gate or the filter can't be set up, the flag stays unset and CRIU dumps the memory too.
pub fn exclude_memory(
    criu: i32,
    images: &Path,
    excluded: ExcludedMemory,
) -> Result<Arc<AtomicBool>, InjectError> {
    let active = Arc::new(AtomicBool::new(false));
    // The gate is a file that pauses CRIU when CRIU opens it, at the point of the dump where the
    // filter can be injected. That needs `CONFIG_FANOTIFY_ACCESS_PERMISSIONS`. Without a gate, CRIU
    // dumps the memory too, which is slow but harmless.
    let Ok(gate) = Gate::create(images) else { return Ok(active) };
    let session = InjectionSession::open(criu)?;
    let criu = SupervisedCriu::new(criu)?;
    let active_flag = Arc::clone(&active);

    thread::Builder::new()
        .name("exclude-pages".to_owned())
        .spawn(move || supervise(gate, session, criu, excluded, &active_flag))
        .map_err(InjectError::Thread)?;

    Ok(active)
}

/// Waits for CRIU to reach the gate, injects the filter with ptrace, and handles the intercepted
/// syscalls. Only the calling thread traces CRIU. If the injection fails, CRIU dumps the memory
/// too.
fn supervise(
    mut gate: Gate,
    session: InjectionSession,
    criu: SupervisedCriu,
    excluded: ExcludedMemory,
    active: &AtomicBool,
) {
    raise_priority(THIS_THREAD);
    let Ok(listener) = filter::install_at(&mut gate, session, criu.process.as_fd()) else { return };

    active.store(true, Ordering::Relaxed);
    let segments = excluded_segments(&excluded);
    Supervisor { criu, listener, excluded, segments, cached_pagemap: Cell::default() }.run();
}

/// The CRIU process whose syscalls are intercepted.
struct SupervisedCriu {
    pid: i32,
    process: OwnedFd,
    memory: File,
}

struct Supervisor {
    criu: SupervisedCriu,
    listener: OwnedFd,
    excluded: ExcludedMemory,
    /// IDs of the shared memory segments that are excluded from CRIU's dump.
    segments: BTreeSet<u64>,
    /// The pagemap of the last query. CRIU makes one query for each mapping.
    cached_pagemap: Cell<Option<Pagemap>>,
}

/// A `/proc/PID/pagemap` file that CRIU has open.
struct Pagemap {
    /// CRIU's descriptor.
    fd: i32,
    pid: i32,
    file: File,
}

/// Returns the IDs of the shared memory segments that are excluded from CRIU's dump of any process.
fn excluded_segments(excluded: &ExcludedMemory) -> BTreeSet<u64> {
    let mut ids = BTreeSet::new();
    for (pid, ranges) in &excluded.processes {
        // If a process's mappings cannot be read, CRIU dumps its shared memory too.
        let maps = bounded::read_to_string(format!("/proc/{pid}/maps")).unwrap_or_default();
        for segment in maps::segments(&maps) {
            if ranges.contains(segment.span.start) {
                ids.insert(segment.id);
            }
        }
    }
    ids
}

impl SupervisedCriu {
    fn new(pid: i32) -> Result<Self, InjectError> {
        let failed = |cause: io::Error| InjectError::Trace {
            pid,
            operation: "open CRIU's pidfd and memory",
            cause,
        };

        Ok(Self {
            pid,
            process: pidfd(pid).map_err(failed)?,
            memory: open_memory(pid).map_err(failed)?,
        })
    }
}

impl Supervisor {
    /// Handles seccomp notifications until CRIU and all its children have exited.
    fn run(&self) {
        notify::enable_sync_wake_up(self.listener.as_fd());
        while self.wait_for_notification() {
            // An interrupted syscall can no longer be received or replied to.
            if let Ok(call) = notify::receive(self.listener.as_fd()) {
                let reply = self.handle(&call).unwrap_or(SyscallReply::Continue);
                let _gone = notify::reply(self.listener.as_fd(), &call, reply);
            }
        }
    }

    fn wait_for_notification(&self) -> bool {
        let mut watched = [PollFd::new(&self.listener, PollFlags::IN)];
        retry_on_intr(|| poll(&mut watched, None)).is_ok()
            && watched[0].revents().contains(PollFlags::IN)
    }

    /// Computes the reply to an intercepted syscall. On error, the caller passes the syscall to the
    /// kernel.
    fn handle(&self, call: &InterceptedSyscall) -> io::Result<SyscallReply> {
        match i64::from(call.number) {
            libc::SYS_openat => return self.handle_open(call),
            libc::SYS_lseek => return self.handle_seek(call),
            _ => {}
        }

        let Some(pagemap) = self.queried_pagemap(call)? else { return Ok(SyscallReply::Continue) };
        let reply = match self.excluded.processes.get(&pagemap.pid) {
            Some(excluded) if i64::from(call.number) == libc::SYS_ioctl => {
                self.handle_scan(call, &pagemap.file, excluded)
            }
            Some(excluded) => self.handle_read(call, &pagemap.file, excluded),
            None => Ok(SyscallReply::Continue),
        };
        self.cached_pagemap.set(Some(pagemap));

        reply
    }

    /// Handles CRIU opening the `smaps` of a process whose memory is excluded from the dump:
    /// substitutes a file without the statistics that make the kernel walk every page.
    fn handle_open(&self, call: &InterceptedSyscall) -> io::Result<SyscallReply> {
        self.cached_pagemap.set(None);
        let [dir, path, ..] = call.arguments;
        let mut name = [0; filter::SMAPS_NAME.len()];
        self.criu.memory.read_exact_at(&mut name, path)?;
        if call.pid != self.criu.pid || name != filter::SMAPS_NAME {
            return Ok(SyscallReply::Continue);
        }

        let dir = fs::read_link(format!("/proc/{}/fd/{dir}", self.criu.pid))?;
        let pid = dir.file_name().and_then(|name| name.to_str()?.parse().ok());
        let Some(pid) = pid.filter(|pid| self.excluded.processes.contains_key(pid)) else {
            return Ok(SyscallReply::Continue);
        };

        let file = rustix::fs::memfd_create("smaps", rustix::fs::MemfdFlags::CLOEXEC)?;
        File::from(file.try_clone()?).write_all_at(vmas::smaps(pid)?.as_bytes(), 0)?;
        notify::reply_with_fd(self.listener.as_fd(), call, file.as_fd())
            .map(|()| SyscallReply::AlreadySent)
    }

    /// Handles CRIU's intercepted `SEEK_DATA` by reporting no data in shared memory that is
    /// excluded from the dump. For System V shared memory, the caller is a child of CRIU.
    fn handle_seek(&self, call: &InterceptedSyscall) -> io::Result<SyscallReply> {
        let path = format!("/proc/{}/fd/{}", call.pid, call.arguments[0]);
        let subject = fs::metadata(&path)?;
        let id =
            maps::segment_id(subject.ino(), fs::read_link(&path)?.as_os_str().as_encoded_bytes());

        // System V segments are numbered separately.
        let is_excluded = self.segments.contains(&id) && maps::is_shared_memory(subject.dev())
            || id == subject.ino() && self.excluded.memfds.contains(&[subject.dev(), id]);
        Ok(if is_excluded {
            SyscallReply::Returns(-i64::from(libc::ENXIO))
        } else {
            SyscallReply::Continue
        })
    }

    /// Returns the pagemap that CRIU's intercepted syscall queries, if any.
    fn queried_pagemap(&self, call: &InterceptedSyscall) -> io::Result<Option<Pagemap>> {
        // CRIU's forked helpers inherit the filter but have their own descriptor tables.
        if call.pid != self.criu.pid {
            return Ok(None);
        }

        let [fd, ..] = call.arguments;
        let fd = i32::try_from(fd).map_err(io::Error::other)?;
        // A scan can reuse the cached pagemap: CRIU scans nothing but pagemaps, and can't have
        // opened another under this number without an `openat`, which clears the cache.
        let is_scan = i64::from(call.number) == libc::SYS_ioctl;
        if let Some(known) = self.cached_pagemap.take().filter(|known| is_scan && known.fd == fd) {
            return Ok(Some(known));
        }

        let path = fs::read_link(format!("/proc/{}/fd/{fd}", self.criu.pid))?;
        let pid = path
            .to_str()
            .and_then(|path| path.strip_suffix("/pagemap")?.rsplit('/').next()?.parse().ok());
        let Some(pid) = pid else { return Ok(None) };

        let file = File::from(duplicate_fd(&self.criu.process, fd)?);
        Ok(Some(Pagemap { fd, pid, file }))
    }

    /// Emulates CRIU's `PAGEMAP_SCAN` ioctl, so that it finds no pages in the `excluded` ranges.
    /// Leaves the call to the kernel if it has another purpose, or covers nothing that is excluded.
    fn handle_scan(
        &self,
        call: &InterceptedSyscall,
        pagemap: &File,
        excluded: &Ranges,
    ) -> io::Result<SyscallReply> {
        let [_fd, _command, request_address, ..] = call.arguments;
        // The size of the ioctl's argument, `struct pm_scan_arg`.
        let mut request = [0; 96];
        self.criu.memory.read_exact_at(&mut request, request_address)?;

        let mut scan = PagemapScan::decode(&request);
        let span = Span { start: scan.start, end: scan.end };
        if !is_dump_scan(&scan) || excluded.within(span).next().is_none() {
            return Ok(SyscallReply::Continue);
        }

        let capacity = usize::try_from(scan.vec_len).map_err(io::Error::other)?;
        let scan_in_kernel =
            |span: Span, regions: &mut [PageRegion]| scan.run(pagemap.as_fd(), span, regions);
        let (regions, walk_end) = scan_excluding(span, capacity, excluded, scan_in_kernel)?;
        scan.walk_end = walk_end;

        // Like the kernel, fill CRIU's array of regions, and tell it where the scan has stopped.
        let encoded_regions: Vec<u8> = regions.iter().flat_map(|region| region.encode()).collect();
        self.write_criu_memory(call, scan.vec, &encoded_regions)?;
        self.write_criu_memory(call, request_address, &scan.encode())?;

        Ok(SyscallReply::Returns(regions.len() as i64))
    }

    fn handle_read(
        &self,
        call: &InterceptedSyscall,
        pagemap: &File,
        excluded: &Ranges,
    ) -> io::Result<SyscallReply> {
        let [_, buffer, bytes, offset, ..] = call.arguments;
        let bytes = usize::try_from(bytes.min(PAGEMAP_READ_BYTES_MAX)).map_err(io::Error::other)?;
        let entries =
            read_excluding(offset, bytes, excluded, |at, into| pagemap.read_exact_at(into, at))?;
        self.write_criu_memory(call, buffer, &entries)?;
        Ok(SyscallReply::Returns(bytes as i64))
    }

    /// Writes to CRIU's memory, provided that the intercepted syscall is still pending.
    fn write_criu_memory(
        &self,
        call: &InterceptedSyscall,
        address: u64,
        bytes: &[u8],
    ) -> io::Result<()> {
        if !notify::is_waiting(self.listener.as_fd(), call) {
            return Err(io::Error::other("the intercepted syscall is no longer pending"));
        }
        self.criu.memory.write_all_at(bytes, address)
    }
}
