//! Finds out which pages of a container's memory are there, and which of them have changed.
//!
//! ```text
//! running:  scan ─► send what was written ─► scan ─► ... each scan protects anew what it reports
//! frozen:   scan ─► exactly what the target lacks
//! ```
//!
//! The scans look at private anonymous memory, stacks and heaps included, and at memory that processes share without a file
//! ([`shared`]). In a migration ([`Tracker::with_files`]), they also look at the pages that a process has
//! written to in private mappings of files. This memory can be *carried* past CRIU ([`crate::withhold`]). CRIU carries the
//! rest, such as huge pages.
//!
//! **A page counts as written unless it is known to be unchanged.** The kernel keeps the marks, for each mapping that was
//! registered with it. Mappings that are new or were moved aren't registered, nor are the mappings of a process that has
//! forked or has become another program. The scan sees that, and never has to guess what a process did.
//!
//! If a process reads files past the page cache, a device writes to its memory, which the kernel doesn't mark. So what such
//! a process has written lately is reported again ([`direct`]).
//!
//! A process's memory is carried only if no other process has the same address space, and if its program is a 64-bit one.
//! Else CRIU carries all of it. If a process can't be stopped for the moment that it takes to begin tracking, its memory is
//! carried without: all of it counts as written.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use thiserror::Error;

use checkpoint_process::freezer::{Freezer, FreezerError};
use checkpoint_process::ranges::Ranges;

mod direct;
mod engine;
mod entries;
mod frames;
pub mod maps;
mod pagemap;
pub mod process;
mod read;
mod shared;
mod sums;
mod track;
mod tracked;

pub use read::{PageBatch, Read, ReadError, read_pages};

/// The process ids of a container's processes on this machine, by their numbers in the container.
///
/// # Errors
/// When the processes can't be listed.
pub fn processes(freezer: &Freezer) -> Result<BTreeMap<u32, i32>, FreezerError> {
    let mut found = BTreeMap::new();
    for pid in freezer.pids()? {
        match process::number_inside(pid) {
            Ok(inside) => found.extend(inside.map(|inside| (inside, pid))),
            Err(cause) if read::is_of_ended(&cause) => {}
            Err(cause) => {
                return Err(FreezerError::Read { path: format!("/proc/{pid}/status").into(), cause });
            }
        }
    }
    Ok(found)
}

/// How this machine's kernel tells which pages were written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    /// By asynchronous write protection (Linux 6.7).
    WriteProtect,
    /// By soft-dirty bits. Each scan stops a process for as long as it takes to read and clear its bits.
    SoftDirty,
    /// Not at all. Each scan reports all pages.
    None,
}

/// Tracks the memory of one container. When it is dropped, nothing of it is left in the container.
#[derive(Debug)]
pub struct Tracker {
    engine: Engine,
    freezer: Freezer,
    /// Whether private pages of files are tracked.
    with_files: bool,
    tracked: BTreeMap<i32, tracked::Tracked>,
    /// The processes, as the container numbers them, that have ended since somebody has made use of a scan.
    ended: Vec<u32>,
    shared: shared::Shared,
}

/// The result of a scan.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scan {
    /// The processes whose memory is carried.
    pub processes: Vec<ProcessScan>,
    /// The processes of the last scan, as the container numbers them, whose memory isn't carried any more. Most of them
    /// have ended.
    pub ended: Vec<u32>,
    /// How long it took to compare shared memory. It takes as long again when the container is frozen.
    pub compared_in: Duration,
    /// Whether the container was frozen.
    is_exact: bool,
}

/// The result of a scan for one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessScan {
    /// The process, as the container numbers it.
    pub process: u32,
    /// The process, as this machine numbers it.
    pub pid: i32,
    /// Whether the process is new, or has become another program. Nothing that was sent for its number is valid any more.
    pub fresh: bool,
    /// The mappings that are carried.
    pub mappings: Ranges,
    /// The pages in these mappings that have content. All other pages are zeros, or a file's.
    pub present: Ranges,
    /// The pages among them that may have changed since the last scan.
    pub written: Ranges,
}

/// Why a container's memory can't be scanned.
#[derive(Debug, Error)]
pub enum ScanError {
    /// The container's processes can't be listed.
    #[error("list the container's processes")]
    List(#[source] FreezerError),
    /// The memory of a frozen process can't be scanned.
    #[error("look at the memory of process {pid}")]
    Process {
        /// The process.
        pid: i32,
        /// The cause.
        #[source]
        cause: io::Error,
    },
}

impl ProcessScan {
    /// The pages that the target has to drop, out of those that it has, because they are gone here. Some of them may be
    /// sent again afterwards, which does no harm.
    #[must_use]
    pub fn dropped(&self, there: &Ranges) -> Ranges {
        there.subtract(&self.present)
    }
}
