//! A private ftrace instance that records the completed requests of one block device (the kernel's
//! trace/ftrace.rst).
//!
//! The tracepoint is `block:block_rq_complete`. `block_rq_issue` would fire before the data is in
//! the image: a block read in between would be stale, and never reported again. perf samples and
//! BPF programs aren't used, because Linux 7.3 skips them for some hits of a tracepoint without
//! counting a loss.
//!
//! An instance is a directory in tracefs, so it outlives a killed process. Two things limit the
//! damage:
//!
//! - When `free_buffer` is closed, the kernel stops recording and frees the ring buffers.
//! - The kernel refuses to remove an instance that has an open file. So [`remove_stale_traces`] can
//!   try to remove every instance with our prefix, even if several agents share the kernel.

use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::fs::{
    AtFlags, Dir, FlockOperation, Mode, OFlags, flock, major, minor, mkdirat, openat, unlinkat,
};
use rustix::io::Errno;

use crate::mount::create_detached_mount;

const INSTANCE_PREFIX: &str = "dray-volume-";
const EVENT: &str = "events/block/block_rq_complete";

/// Sector size in bytes: the unit of the block tracepoint and of a block device's I/O counters,
/// whatever the device's block size.
pub(crate) const SECTOR_BYTES: u64 = 512;

/// A completed I/O request that changed a block device's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockRequest {
    pub(crate) sectors: Range<u64>,
    /// Whether the block I/O request is a discard. All others, including write-zeroes, count as
    /// writes, as in the device's I/O counters.
    pub(crate) is_discard: bool,
}

/// Records a block device's completed I/O requests with ftrace until dropped. Dropping it waits for
/// RCU grace periods, which takes tens of milliseconds.
#[derive(Debug)]
pub(crate) struct BlockTrace {
    pipe: File,
    /// The start of a line from `trace_pipe` whose end hasn't been read yet.
    unparsed: Vec<u8>,
    _free_buffer: File,
    /// The ftrace instance. Declared last so that it is dropped last: the kernel removes it only
    /// once its files are closed.
    #[cfg_attr(not(test), expect(dead_code, reason = "it is kept for its destructor"))]
    instance: Instance,
}

#[derive(Debug)]
struct Instance {
    tracefs: OwnedFd,
    path: String,
}

/// Removes the ftrace instances that killed agent processes have left behind. Instances in use are
/// left alone.
///
/// # Errors
/// Fails if tracefs can't be mounted or listed.
pub fn remove_stale_traces() -> io::Result<()> {
    let instances = lock_instances(
        &create_detached_mount("tracefs", None, &[])?,
        FlockOperation::LockExclusive,
    )?;
    for entry in Dir::read_from(&instances)? {
        let entry = entry?;
        if entry.file_name().to_bytes().starts_with(INSTANCE_PREFIX.as_bytes()) {
            match unlinkat(&instances, entry.file_name(), AtFlags::REMOVEDIR) {
                // The instance is in use, or its owner has just removed it.
                Ok(()) | Err(Errno::BUSY | Errno::NOENT | Errno::NODEV) => {}
                Err(cause) => return Err(cause.into()),
            }
        }
    }

    Ok(())
}

/// Locks tracefs's `instances` directory. The lock keeps [`remove_stale_traces`] from removing a
/// new ftrace instance before its creator has opened a file in it.
fn lock_instances(tracefs: &OwnedFd, operation: FlockOperation) -> io::Result<OwnedFd> {
    let instances =
        openat(tracefs, "instances", OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    rustix::io::retry_on_intr(|| flock(&instances, operation))?;
    Ok(instances)
}

impl BlockTrace {
    /// Starts tracing all I/O requests of a block device except reads, into a ring buffer of
    /// `buffer_kib` per CPU.
    pub(crate) fn start(device: u64, buffer_kib: u32) -> io::Result<Self> {
        remove_stale_traces()?;
        let tracefs = create_detached_mount("tracefs", None, &[])?;
        // Until the new instance has an open file, only this lock keeps another agent from removing
        // it as stale.
        let lock = lock_instances(&tracefs, FlockOperation::LockShared)?;
        let instance = Instance::create(tracefs)?;
        let free_buffer = instance.open("free_buffer", OFlags::WRONLY);

        // Release the lock before any early return, because dropping the instance also takes it.
        drop(lock);
        let free_buffer = free_buffer?;
        // Stop recording when `free_buffer` is closed, and omit each line's process and timestamp.
        instance.set("options/disable_on_free", "1")?;
        instance.set("options/context-info", "0")?;
        instance.set("buffer_size_kb", &buffer_kib.to_string())?;

        // The filter uses the kernel's internal device number encoding, not that of stat(2).
        let number = major(device) << 20 | minor(device);
        instance
            .set(&format!("{EVENT}/filter"), &format!("dev == {number} && !(rwbs ~ \"R*\")"))?;

        let pipe = instance.open("trace_pipe", OFlags::RDONLY | OFlags::NONBLOCK)?;
        instance.set(&format!("{EVENT}/enable"), "1")?;
        Ok(Self { pipe, unparsed: Vec::new(), _free_buffer: free_buffer, instance })
    }

    /// Calls `each` for every block I/O request traced since the last call. Other trace lines, such
    /// as buffer overrun notices, are skipped, because comparing with the device's I/O counters
    /// reveals every loss anyway.
    pub(crate) fn drain(&mut self, mut each: impl FnMut(BlockRequest)) -> io::Result<()> {
        match self.pipe.read_to_end(&mut self.unparsed) {
            Err(cause) if cause.kind() != io::ErrorKind::WouldBlock => return Err(cause),
            Ok(_) | Err(_) => {}
        }

        let complete =
            self.unparsed.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let text = String::from_utf8_lossy(&self.unparsed[..complete]);
        for request in text.lines().filter_map(parse) {
            each(request);
        }
        self.unparsed.drain(..complete);

        Ok(())
    }

    /// Turns ftrace recording off or on. The kernel doesn't report events missed while it is off.
    #[cfg(test)]
    pub(crate) fn set_recording(&self, is_on: bool) {
        self.instance.set("tracing_on", if is_on { "1" } else { "0" }).unwrap();
    }
}

impl Instance {
    /// Creates an ftrace instance under the first free numbered name. Naming it after the PID
    /// wouldn't be unique: agents in different PID namespaces share one tracefs.
    fn create(tracefs: OwnedFd) -> io::Result<Self> {
        let mut number = 0_u32;
        loop {
            let path = format!("instances/{INSTANCE_PREFIX}{number}");
            match mkdirat(&tracefs, &path, Mode::RWXU) {
                Ok(()) => return Ok(Self { tracefs, path }),
                Err(Errno::EXIST) => number += 1,
                Err(cause) => return Err(cause.into()),
            }
        }
    }

    fn open(&self, name: &str, flags: OFlags) -> io::Result<File> {
        let path = format!("{}/{name}", self.path);
        let opened = openat(&self.tracefs, &path, flags | OFlags::CLOEXEC, Mode::empty());
        opened.map(File::from).map_err(|cause| {
            io::Error::new(cause.kind(), format!("failed to open {path}: {cause}"))
        })
    }

    fn set(&self, name: &str, value: &str) -> io::Result<()> {
        let written = self.open(name, OFlags::WRONLY)?.write_all(value.as_bytes());
        written.map_err(|cause| {
            io::Error::new(cause.kind(), format!("failed to set {name} to {value}: {cause}"))
        })
    }
}

impl Drop for Instance {
    fn drop(&mut self) {
        // Under the lock, because the name may have been freed and taken again since the files were
        // closed. If this fails, the next `remove_stale_traces` removes the instance.
        let removed =
            lock_instances(&self.tracefs, FlockOperation::LockExclusive).and_then(|_lock| {
                unlinkat(&self.tracefs, &self.path, AtFlags::REMOVEDIR).map_err(io::Error::from)
            });

        // Another process may have removed the instance as stale, or be using its name again.
        if let Err(error) = removed
            && !matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ResourceBusy)
        {
            tracing::warn!(path = %self.path, %error, "failed to remove an ftrace instance");
        }
    }
}

/// Parses an ftrace line such as `block_rq_complete: 7,0 WS () 2048 + 8 be,0,4 [0]`. A flush has no
/// sectors, and yields `None`.
fn parse(line: &str) -> Option<BlockRequest> {
    let (head, tail) = line.split_once(" () ")?;
    let (first, rest) = tail.split_once(" + ")?;
    let first: u64 = first.parse().ok()?;
    let count: u32 = rest.split(' ').next()?.parse().ok()?;
    let end = first
        .checked_add(count.into())
        .filter(|end| *end > first && *end <= u64::MAX / SECTOR_BYTES)?;
    Some(BlockRequest { sectors: first..end, is_discard: head.rsplit(' ').next()?.contains('D') })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_old_and_new_kernel_formats() {
        let request = |sectors, is_discard| Some(BlockRequest { sectors, is_discard });
        for (line, expected) in [
            ("block_rq_complete: 7,0 WS () 2048 + 8 be,0,4 [0]", request(2048..2056, false)),
            ("block_rq_complete: 7,0 FWFSM () 16 + 8 [0]", request(16..24, false)),
            ("block_rq_complete: 7,0 DS () 0 + 4096 [0]", request(0..4096, true)),
            ("block_rq_complete: 7,0 N () 8 + 8 [0]", request(8..16, false)),
            ("block_rq_complete: 7,0 WZ () 8 + 8 none,0,0 [0]", request(8..16, false)),
            ("block_rq_complete: 7,0 FF () 18446744073709551615 + 0 [0]", None),
            ("block_rq_complete: 7,0 WS () 2048 + 0 [0]", None),
            ("CPU:1 [LOST 312 EVENTS]", None),
        ] {
            assert_eq!(parse(line), expected, "{line}");
        }
    }

    #[test]
    fn only_abandoned_instances_are_removed() {
        let live = BlockTrace::start(0, 4).unwrap();
        // Not a name that `create` hands out, so that no other process can reuse it meanwhile.
        let abandoned = format!("instances/{INSTANCE_PREFIX}abandoned-{}", std::process::id());
        let tracefs = &live.instance.tracefs;
        mkdirat(tracefs, &abandoned, Mode::RWXU).unwrap();
        remove_stale_traces().unwrap();
        let exists = |path: &str| openat(tracefs, path, OFlags::DIRECTORY, Mode::empty()).is_ok();
        assert_eq!([exists(&live.instance.path), exists(&abandoned)], [true, false]);
    }
}
