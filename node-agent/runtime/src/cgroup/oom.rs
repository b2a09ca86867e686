//! Finds out on cgroup v1 whether a container has run out of memory under its own limit.
//!
//! No file of v1 says so. But when a cgroup runs out of memory, the kernel signals the eventfds
//! that are registered with it and with its descendants. The container's own OOMs are thus those
//! that its cgroup gets and the parent doesn't. When the machine runs out of memory, neither gets
//! any. See "OOM Control" in the kernel's `admin-guide/cgroup-v1/memory.rst`.

use std::fs::{self, File};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use dray_linux::error::{OsContext, OsError};
use rustix::event::{EventfdFlags, eventfd};
use rustix::io::Errno;

use super::{Cgroup, CgroupError, CgroupVersion, Controller};

/// The eventfds that count the OOMs of a v1 cgroup and of its parent.
#[derive(Debug)]
pub(crate) struct OomCounters {
    own: OwnedFd,
    parent: OwnedFd,
}

impl OomCounters {
    /// Starts counting. Returns `None` unless the memory controller is on cgroup v1.
    pub(crate) fn start(cgroup: &Cgroup) -> Result<Option<OomCounters>, CgroupError> {
        let memory = cgroup.hierarchy(Controller::Memory);
        let Some(memory) = memory.filter(|memory| memory.version == CgroupVersion::V1) else {
            return Ok(None);
        };

        let parent = register(&memory.dir.join(".."))?;
        let own = register(&memory.dir)?;
        Ok(Some(OomCounters { own, parent }))
    }

    /// Whether the cgroup has run out of memory under its own limit.
    pub(crate) fn exceeded_own_limit(self) -> Result<bool, CgroupError> {
        // The kernel signals the parent first. In this order, an ancestor's OOM that comes between
        // the reads isn't taken for the cgroup's own.
        let own = read_count(&self.own)?;
        let parent = read_count(&self.parent)?;
        Ok(own > parent)
    }
}

/// Returns an eventfd that counts the OOMs of the cgroup at `dir` and of its ancestors.
fn register(dir: &Path) -> Result<OwnedFd, OsError> {
    let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
    let counter = eventfd(0, flags).context("create an eventfd")?;
    let oom_path = dir.join("memory.oom_control");
    let oom_control = File::open(&oom_path).path_context("open", &oom_path)?;

    let event_path = dir.join("cgroup.event_control");
    let request = format!("{} {}", counter.as_raw_fd(), oom_control.as_raw_fd());
    fs::write(&event_path, request).path_context("write", &event_path)?;
    Ok(counter)
}

fn read_count(counter: &OwnedFd) -> Result<u64, OsError> {
    let mut count = [0_u8; 8];
    match rustix::io::read(counter, &mut count) {
        Err(Errno::AGAIN) => Ok(0),
        read => read.map(|_| u64::from_ne_bytes(count)).context("read an eventfd"),
    }
}
