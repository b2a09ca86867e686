//! Dirty-page tracking: finds which pages of a container's memory are present, and which have
//! changed.
//!
//! ```text
//! running:  scan ─► send dirty pages ─► scan ─► ...
//!           (each scan write-protects the pages it reports)
//! frozen:   scan ─► exactly the pages that the target lacks
//! ```
//!
//! Scans cover private anonymous memory, including stacks and heaps, and anonymous shared memory
//! ([`shared`]). In a migration ([`DirtyPageTracker::with_files`]) they also cover copy-on-write
//! pages in private file mappings, and large [`memfds`]. Dray transfers this memory itself and
//! excludes it from the CRIU dump ([`crate::exclude`]). CRIU dumps the rest, such as huge pages,
//! and on some kernels [`inaccessible`] memory.
//!
//! **A page counts as dirty unless it is known to be clean.** The kernel tracks writes for each
//! registered mapping. New or remapped mappings aren't registered, nor are those of a process
//! created by `fork` or replaced by `exec`. A scan detects unregistered mappings, so it never has
//! to guess what a process did.
//!
//! With direct I/O, a device writes to process memory without the kernel marking the pages dirty.
//! The recently dirtied pages of such a process are therefore checked again ([`direct`]).
//!
//! Dray transfers a process's memory only if the process is 64-bit and shares its address space
//! with no other process. Otherwise CRIU dumps all of it. If a process can't be stopped briefly to
//! start tracking, its memory is transferred untracked: every page counts as dirty.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use dray_linux::error::OsError;
use dray_process::freezer::{Freezer, FreezerError};
use dray_process::ranges::Ranges;
use thiserror::Error;

mod direct;
mod engine;
mod entries;
mod file_checksums;
mod frames;
mod in_flight;
mod inaccessible;
pub mod maps;
mod memfds;
mod mmap_log;
mod page_checksums;
mod pagemap;
pub mod process;
mod read;
mod shared;
mod shared_writes;
mod track;
mod tracked;
mod writes;

pub use file_checksums::{FileChecksums, FilePages};
pub use inaccessible::is_hidden_during_dump;
pub use memfds::{open_unnamed, skipped_memfd_bytes};
pub use mmap_log::MmapLog;
pub use page_checksums::{page_checksum, zero_page_checksum};
pub use pagemap::ScannedPages;
pub use read::{PageBatch, PageReadError, PageReadOutcome, read_file_pages, read_pages};
pub use shared_writes::{Mapper, SharedWriteTracker};
pub use writes::WriteTracker;

/// Maps the container PID of each process in a container to its host PID.
///
/// # Errors
/// Fails if the cgroup's processes can't be listed, or the status of a living one can't be read.
/// Processes that exit meanwhile are omitted.
pub fn processes(freezer: &Freezer) -> Result<BTreeMap<u32, i32>, FreezerError> {
    let mut found = BTreeMap::new();
    for pid in freezer.pids()? {
        match process::container_pid(pid) {
            Ok(inside) => found.extend(inside.map(|inside| (inside, pid))),
            Err(cause) if read::is_process_gone(&cause) => {}
            Err(cause) => {
                return Err(OsError::new(format!("read /proc/{pid}/status"), cause).into());
            }
        }
    }
    Ok(found)
}

/// The data from which on a file without a name is pre-copied. That takes a process on the target,
/// and a few syscalls in the freeze. A smaller file is cheap enough to copy during the freeze.
pub const PRECOPIED_FILE_BYTES_MIN: u64 = 4 << 20;

/// A container's mount points, each with whether the target recreates its files: those of the root
/// and of a tmpfs.
pub type MountPoints = BTreeMap<std::path::PathBuf, bool>;

/// The kernel mechanism used to detect dirty pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirtyTracking {
    /// Asynchronous userfaultfd write protection (Linux 6.7).
    WriteProtect,
    /// Soft-dirty bits. Each scan stops a process while its bits are read and cleared.
    SoftDirty,
    /// No tracking. Each scan reports all pages as dirty.
    None,
}

/// Tracks the dirty pages of one container. Dropping the tracker removes all tracking state from
/// the container.
#[derive(Debug)]
pub struct DirtyPageTracker {
    engine: DirtyTracking,
    freezer: Freezer,
    /// Whether memfds, and copy-on-write pages in private file mappings, are tracked.
    with_files: bool,
    tracked: BTreeMap<i32, tracked::TrackedProcess>,
    /// Container PIDs of the processes that have exited since the last completed dirty-page scan.
    exited: Vec<u32>,
    shared: shared::SharedMemory,
    memfds: memfds::Memfds,
}

/// The result of a dirty-page scan of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryScan {
    /// The processes whose memory Dray transfers itself, outside of CRIU.
    pub processes: Vec<ProcessScan>,
    /// Container PIDs of processes from the previous dirty-page scan whose memory Dray no longer
    /// transfers, usually because they exited.
    pub exited: Vec<u32>,
    /// The memfds that Dray transfers itself. [`DirtyPageTracker::complete_scan`] fills this in.
    pub memfds: Vec<MemfdScan>,
    /// Time spent comparing shared memory to find its changed pages. The final scan takes equally
    /// long for this while the container is frozen.
    pub compare_time: Duration,
    /// Whether the container was frozen during the scan.
    is_exact: bool,
}

/// The result of a dirty-page scan of one process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessScan {
    /// PID in the container's PID namespace.
    pub process: u32,
    /// PID on the host.
    pub pid: i32,
    /// Whether the process is new or has called `exec`. If so, all pages sent earlier for its
    /// container PID are invalid.
    pub fresh: bool,
    /// The memory mappings that Dray transfers itself, outside of CRIU.
    pub mappings: Ranges,
    /// The pages in `mappings` that have private content. All other pages are zero or file-backed.
    pub present: Ranges,
    /// The pages in `present` that may have changed since the last dirty-page scan.
    pub written: Ranges,
}

/// The result of comparing a memfd with the target's copy. Pages are addressed by their offset in
/// the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemfdScan {
    /// Takes the place of a container PID; see [`crate::pages::FIRST_MEMFD_NUMBER`].
    pub number: u32,
    pub origin: crate::pages::MemfdOrigin,
    /// Whether no earlier scan has reported the memfd.
    pub fresh: bool,
    pub present: Ranges,
    pub written: Ranges,
}

/// An error from a dirty-page scan.
#[derive(Debug, Error)]
pub enum ScanError {
    #[error("failed to list the container's processes")]
    List(#[source] FreezerError),
    #[error("failed to compare a memfd")]
    Memfd(#[source] io::Error),
    #[error("failed to list the node's file leases")]
    Leases(#[source] io::Error),
    /// The memory of a frozen process can't be scanned.
    #[error("failed to scan the memory of process {pid}")]
    Process {
        pid: i32,
        #[source]
        cause: io::Error,
    },
}

impl ProcessScan {
    /// Returns the pages in `on_target` that the process no longer has on the migration's source
    /// node, and that the target node must discard. Some may be sent again later, which is
    /// harmless.
    #[must_use]
    pub fn dropped(&self, on_target: &Ranges) -> Ranges {
        on_target.subtract(&self.present)
    }
}
